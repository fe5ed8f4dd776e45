//! Tests the authentication and authorization of the node's HTTPS server (the kubelet API), over
//! real TLS on loopback. An `Authority` is a CA.

use std::sync::Arc;

use caravel_auth::Authority;
use caravel_auth::certificate::Issued;
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_util::task::AbortOnDropHandle;

use super::{listener, tls};
use crate::server::tests::{Fixture, certificates};

/// As an expected response, this matches the status 200 with any body.
const ANY_OK: &str = "200 ";

struct Node {
    ca: String,
    address: std::net::SocketAddr,
    _listener: AbortOnDropHandle<std::convert::Infallible>,
    _fixture: Fixture,
}

async fn start_node(authority: &Authority) -> Node {
    let fixture = Fixture::start(&[]).await;
    let acceptor = tls::acceptor(&certificates(authority)).unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let accept = listener::accept(listener, acceptor, fixture.state.clone());
    Node {
        ca: authority.ca_pem(),
        address,
        _listener: AbortOnDropHandle::new(caravel_host::spawn(accept)),
        _fixture: fixture,
    }
}

/// Returns the status and the body's first line, or an error if the TLS handshake fails.
async fn send(
    node: &Node,
    certificate: Option<&Issued>,
    token: Option<&str>,
    request: &str,
) -> std::io::Result<String> {
    let provider = Arc::new(caravel_tls::provider());
    let mut roots = RootCertStore::empty();
    for ca in CertificateDer::pem_slice_iter(node.ca.as_bytes()) {
        roots.add(ca.unwrap()).unwrap();
    }
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let config = match certificate {
        None => config.with_no_client_auth(),
        Some(issued) => config
            .with_client_auth_cert(
                CertificateDer::pem_slice_iter(issued.cert_pem.as_bytes())
                    .map(Result::unwrap)
                    .collect(),
                PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).unwrap(),
            )
            .unwrap(),
    };
    let stream = caravel_host::net::connect(node.address).await?;
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let mut stream = connector.connect(name, stream).await?;
    let token = token.map_or_else(String::new, |t| format!("Authorization: Bearer {t}\r\n"));
    let text = format!("{request} HTTP/1.1\r\nHost: n1\r\nConnection: close\r\n{token}\r\n");
    stream.write_all(text.as_bytes()).await?;
    let mut response = Vec::new();
    // The server may close the connection without a close_notify.
    let _ = stream.read_to_end(&mut response).await;
    let response = String::from_utf8(response).unwrap();
    if response.is_empty() {
        return Err(std::io::ErrorKind::UnexpectedEof.into());
    }
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let code = head.split_whitespace().nth(1).unwrap();
    Ok(format!(
        "{code} {}",
        body.lines().next().unwrap_or_default()
    ))
}

#[tokio::test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
async fn only_the_api_server_and_authorized_users_are_served() {
    let cluster_ca = Authority::create("https://ours").unwrap();
    let other_ca = Authority::create("https://theirs").unwrap();
    let node = start_node(&cluster_ca).await;
    let issue_client = |authority: &Authority, name: &str, group: Option<&str>| {
        authority.issue_client(name, group).unwrap()
    };
    let api_server = cluster_ca.issue_kubelet_client().unwrap();
    let other_node = issue_client(&cluster_ca, "system:node:n2", Some("system:nodes"));
    let jane = issue_client(&cluster_ca, "jane", None);
    let scraper = issue_client(&cluster_ca, "scraper", None);
    let exec = "POST /exec/default/p/c?command=id&output=1";
    let forbidden = |user: &str, verb: &str, subresources: &str| {
        format!(
            "403 Forbidden (user={user}, verb={verb}, resource=nodes, subresource(s)=[{subresources}])"
        )
    };
    // In the fixture, a token is its user's name. "scraper" may read metrics and health, "nobody"
    // has no permissions, and the TokenReview of "broken" fails.
    for (certificate, token, request, expected) in [
        (None, None, "GET /healthz", "401 Unauthorized".into()),
        (None, None, "GET /metrics", "401 Unauthorized".into()),
        (None, None, exec, "401 Unauthorized".into()),
        (
            None,
            Some("unknown"),
            "GET /pods",
            "401 Unauthorized".into(),
        ),
        (
            None,
            Some("nobody"),
            "GET /metrics",
            forbidden("nobody", "get", "metrics"),
        ),
        (
            None,
            Some("nobody"),
            exec,
            forbidden("nobody", "create", "proxy"),
        ),
        (
            None,
            Some("scraper"),
            "GET /pods",
            forbidden("scraper", "get", "pods proxy"),
        ),
        (
            None,
            Some("scraper"),
            exec,
            forbidden("scraper", "create", "proxy"),
        ),
        (None, Some("scraper"), "GET /metrics", ANY_OK.into()),
        (None, Some("scraper"), "GET /healthz", "200 ok".into()),
        (
            None,
            Some("broken"),
            "GET /metrics",
            "500 send a TokenReview to the API server: ServiceError: gone".into(),
        ),
        (
            Some(&jane),
            None,
            "GET /pods",
            forbidden("jane", "get", "pods proxy"),
        ),
        // A certificate takes precedence over a token.
        (
            Some(&jane),
            Some("scraper"),
            "GET /metrics",
            forbidden("jane", "get", "metrics"),
        ),
        (
            Some(&other_node),
            None,
            exec,
            forbidden("system:node:n2", "create", "proxy"),
        ),
        (Some(&scraper), None, "GET /metrics", ANY_OK.into()),
        (Some(&api_server), None, "GET /healthz", "200 ok".into()),
        (
            Some(&api_server),
            None,
            "GET /nothing",
            "404 404 page not found".into(),
        ),
    ] {
        let got = send(&node, certificate, token, request).await.unwrap();
        let is_expected = if expected == ANY_OK {
            got.starts_with(&expected)
        } else {
            got == expected
        };
        assert!(
            is_expected,
            "{request} token {token:?}: {got:?}, not {expected:?}"
        );
    }
    for name in ["system:kube-apiserver", "kube-apiserver-kubelet-client"] {
        let forged = issue_client(&other_ca, name, Some("system:masters"));
        let got = send(&node, Some(&forged), None, "GET /healthz").await;
        assert!(got.is_err(), "another CA's {name} was served: {got:?}");
    }
}
