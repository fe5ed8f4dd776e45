//! Tests the proxy to aggregated API servers. The test's backend listens on loopback. Like
//! `k8s.io/apiserver`, it verifies the client's certificate again for every request.
//!
//! [`Authority`] holds the cluster's CAs.

use crate::server::{authority, config};
use crate::support::ask::{as_admin, with_default_namespace};
use caravel_apiserver::{ApiServer, BoxError, full_body};
use caravel_auth::{Authority, certificate, tls};
use caravel_store::Store;
use rustls::client::ResolvesClientCert;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, RootCertStore, SignatureScheme};
use serde_json::json;
use std::sync::Arc;

/// Presents a front-proxy client certificate that the current CA has issued, as a real server does.
#[derive(Debug)]
struct FrontProxy(Arc<Authority>);

impl ResolvesClientCert for FrontProxy {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let issued = self.0.issue_front_proxy_client().unwrap();
        let key = PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).unwrap();
        let chain = certificate::parse_pem(&issued.cert_pem);
        let key = CertifiedKey::from_der(chain, key, &tls::provider());
        Some(Arc::new(key.unwrap()))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Starts the backend, and returns its port. The body of each response is the connection's sequence
/// number. The status is 401 if the connection's client certificate is no longer trusted.
async fn backend(authority: Arc<Authority>) -> u16 {
    let issued = authority.issue_server(&[], &[]).unwrap();
    let tls_config = tls::server_config(&issued.cert_pem, &issued.key_pem).unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(tls_config);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    caravel_host::spawn(async move {
        for number in 1..=i32::MAX {
            let (stream, _) = listener.accept().await.unwrap();
            let stream = acceptor.accept(stream).await.unwrap();
            let (_, tls_session) = stream.get_ref();
            let chain = tls_session.peer_certificates().unwrap().to_vec();
            let authority = authority.clone();
            let service = hyper::service::service_fn(move |_| {
                let is_trusted = authority.cas().front_proxy.accepts(&chain);
                let response = http::Response::builder()
                    .status(if is_trusted { 200 } else { 401 })
                    .body(full_body(format!("{number}")));
                async { Ok::<_, BoxError>(response?) }
            });
            let stream = hyper_util::rt::TokioIo::new(stream);
            let http = hyper::server::conn::http1::Builder::new();
            caravel_host::spawn(http.serve_connection(stream, service));
        }
    });
    port
}

#[tokio::test]
async fn a_connection_is_not_reused_after_its_ca_is_rotated() {
    let authority = authority();
    let mut api_config = config(Store::memory().await.unwrap(), authority.clone(), None);
    // The proxy also uses this TLS configuration for aggregated API servers.
    api_config.leader.tls = ClientConfig::builder_with_provider(tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(RootCertStore::empty())
        .with_client_cert_resolver(Arc::new(FrontProxy(authority.clone())))
        .into();
    let api = with_default_namespace(ApiServer::new(api_config).unwrap()).await;
    let port = backend(authority.clone()).await;
    for (path, name, spec) in [
        (
            "/api/v1/namespaces/default/services",
            "toys",
            json!({"type": "ExternalName", "externalName": "127.0.0.1"}),
        ),
        (
            "/apis/apiregistration.k8s.io/v1/apiservices",
            "v1.toys.example",
            json!({"group": "toys.example", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1,
                "insecureSkipTLSVerify": true, "service": {"namespace": "default", "name": "toys", "port": port}}),
        ),
    ] {
        let object = json!({"metadata": {"name": name}, "spec": spec});
        let (code, body) = as_admin(&api, "POST", path, &object.to_string()).await;
        assert_eq!(code, 201, "{body}");
    }
    let get = || as_admin(&api, "GET", "/apis/toys.example/v1/toys", "");
    let ok_on_connection = |number: i32| (200, json!(number));
    assert_eq!(get().await, ok_on_connection(1));
    assert_eq!(get().await, ok_on_connection(1), "the connection is pooled");

    // A rotation first adds new CAs, and later (`finished`) stops trusting the old ones. Each step
    // must lead to a new connection.
    let rotated = authority.rotated().unwrap();
    authority.replace(&rotated).unwrap();
    assert_eq!(get().await, ok_on_connection(2));
    authority.replace(&rotated.finished()).unwrap();
    assert_eq!(get().await, ok_on_connection(3));
}
