//! The way to an APIService's server: to a ready endpoint of its Service, through that endpoint's node, then TLS.

use crate::connection::body::BoxError;
use crate::proxy::pod_network::{self, Address};
use crate::server::ApiServer;
use caravel_api::ObjectName;
use caravel_auth::{certificate, tls};
use caravel_registry::aggregation::service;
use caravel_store::Snapshot;
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use rustls::client::{Resumption, WebPkiServerVerifier};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_util::either::Either;

/// Endpoints that are tried for one request, and the time for each.
const TRIES: usize = 3;
const CONNECT: Duration = Duration::from_secs(4);

/// The reason and message of a condition `Available` that is false.
pub(super) type Unavailable = (&'static str, String);

type Stream = tokio_rustls::client::TlsStream<Either<TokioIo<hyper::upgrade::Upgraded>, TcpStream>>;

/// The name in the backend's certificate.
pub(super) fn host(api: &APIService) -> String {
    let (name, _) = reference(api);
    format!("{}.{}.svc", name.name, name.namespace)
}

fn reference(api: &APIService) -> (ObjectName, i32) {
    let to = service(api).cloned().unwrap_or_default();
    (
        ObjectName::new(
            to.namespace.unwrap_or_default(),
            to.name.unwrap_or_default(),
        ),
        to.port.unwrap_or(443),
    )
}

pub(super) async fn connect(server: &ApiServer, api: &APIService) -> Result<Stream, Unavailable> {
    let mut last = String::new();
    let addresses = addresses(&server.store.snapshot(), api)?;
    for address in addresses.iter().take(TRIES) {
        match tokio::time::timeout(CONNECT, Box::pin(dial(server, api, address))).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => last = error.to_string(),
            Err(_) => last = "i/o timeout".into(),
        }
    }
    Err((
        "FailedDiscoveryCheck",
        format!(
            "failing or missing response from https://{}: {last}",
            host(api)
        ),
    ))
}

fn addresses(snapshot: &Snapshot, api: &APIService) -> Result<Vec<Address>, Unavailable> {
    let (name, port) = reference(api);
    let shown = format!("service/{} in {:?}", name.name, name.namespace);
    let spec = snapshot
        .get::<Service>(&name)
        .ok()
        .flatten()
        .and_then(|service| service.spec.clone())
        .ok_or(("ServiceNotFound", format!("{shown} is not present")))?;
    if let (Some("ExternalName"), Some(host)) = (spec.type_.as_deref(), &spec.external_name) {
        return Ok(vec![Address {
            host_port: format!("{host}:{port}"),
            node: None,
        }]);
    }
    let port = spec
        .ports
        .iter()
        .flatten()
        .find(|own| own.port == port)
        .ok_or((
            "ServicePortError",
            format!("{shown} is not listening on port {port}"),
        ))?;
    let port = port.name.as_deref().unwrap_or_default();
    let found = pod_network::endpoints(snapshot, &name, port);
    if found.is_empty() {
        return Err((
            "MissingEndpoints",
            format!("endpoints for {shown} have no addresses with port name {port:?}"),
        ));
    }
    Ok(found)
}

async fn dial(server: &ApiServer, api: &APIService, to: &Address) -> Result<Stream, BoxError> {
    let connector = tokio_rustls::TlsConnector::from(front_proxy(server, api)?);
    let stream = match &to.node {
        None => Either::Right(TcpStream::connect(&to.host_port).await?),
        Some(node) => Either::Left(pod_network::through(server, node, &to.host_port).await?),
    };
    Ok(connector.connect(host(api).try_into()?, stream).await?)
}

/// Shows the front proxy's certificate, and trusts what the APIService says: without a word, the cluster's own CA.
fn front_proxy(
    server: &ApiServer,
    api: &APIService,
) -> Result<Arc<rustls::ClientConfig>, BoxError> {
    let mut config = (*server.leader.tls).clone();
    // A resumed session would skip the check against a new bundle.
    config.resumption = Resumption::disabled();
    let spec = api.spec.as_ref().ok_or("no spec")?;
    if spec.insecure_skip_tls_verify == Some(true) {
        config
            .dangerous()
            .set_certificate_verifier(Arc::new(caravel_auth::unverified::Anybody(tls::provider())));
    } else if let Some(bundle) = &spec.ca_bundle {
        let mut roots = rustls::RootCertStore::empty();
        roots
            .add_parsable_certificates(certificate::parse_pem(&String::from_utf8_lossy(&bundle.0)));
        config.dangerous().set_certificate_verifier(
            WebPkiServerVerifier::builder_with_provider(roots.into(), tls::provider())
                .build()
                .map_err(|error| format!("spec.caBundle: {error}"))?,
        );
    }
    Ok(Arc::new(config))
}
