//! Reads the validity periods of the cluster's certificates. The certificates of the CA and the
//! user are in the kubeconfig. A server's certificate is read in a TLS handshake. For a node, a
//! server reports the validity of the certificate that it saw when it connected to the node.

use crate::member;
use crate::node_route::{self, Route};
use anyhow::Context as _;
use caravel_client::{Api, Kubeconfig, connect, describe};
use caravel_rpc::cluster::v1::MembersRequest;
use caravel_rpc::cluster::v1::cluster_client::ClusterClient;
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Node;
use kube::api::ListParams;
use rustls::CertificateError;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::ToSocketAddrs;
use tokio::time::timeout;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for querying a node that sends heartbeats. It is longer than the timeout with which
/// a server connects to the node, so that the server's error is reported instead of a plain
/// timeout.
const LIVE_NODE_TIMEOUT: Duration = Duration::from_secs(11);
const NODES_AT_ONCE: usize = 64;
const KUBELET_PORT: u16 = 10250;
/// The owner's name for the CA's certificate, which appears in JSON output. It must not change,
/// because scripts match it.
const CA: &str = "the cluster's authority";

/// A certificate's validity period, in Unix time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    pub from: i64,
    pub until: i64,
}

/// Why a certificate's validity period is unknown.
#[derive(Debug, thiserror::Error)]
pub enum SpanError {
    #[error("it has no address")]
    NoAddress,
    #[error("{0} is not an address and port")]
    Url(String),
    #[error("no response within {} s", .0.as_secs())]
    Timeout(Duration),
    #[error("{}", describe(.0))]
    Read(#[source] anyhow::Error),
    #[error("{0}")]
    Server(String),
}

/// The validity of a certificate, or why it could not be read.
pub struct CertificateStatus {
    /// The certificate's owner, such as `server NAME` or `node NAME`.
    pub whose: String,
    pub span: Result<Span, SpanError>,
}

/// The name of a certificate's owner in tables and messages.
pub fn display_name(whose: &str) -> &str {
    if whose == CA {
        "the cluster's CA"
    } else {
        whose
    }
}

/// The certificates of the administrator, the CA, the servers and the nodes.
pub async fn all(kubeconfig: &Kubeconfig) -> Vec<CertificateStatus> {
    let mut statuses = own(kubeconfig);
    let config = kubeconfig.config();
    let mut urls = Vec::new();
    match caravel_client::grpc::channel(&config).await {
        Ok(channel) => match ClusterClient::new(channel).members(MembersRequest {}).await {
            Ok(response) => {
                let members = response.into_inner().members.into_iter();
                urls.extend(
                    members
                        .filter(member::is_voter_or_learner)
                        .map(|member| (member.name, member.api_url)),
                );
            }
            Err(status) => statuses.push(failed("servers", status.message())),
        },
        Err(error) => statuses.push(failed("servers", &error.to_string())),
    }
    for (name, url) in urls {
        let span = of_url(&url, &kubeconfig.ca).await;
        statuses.push(CertificateStatus {
            whose: format!("server {name}"),
            span,
        });
    }
    let Ok(client) = connect::connect(&kubeconfig.config()).await else {
        return statuses;
    };
    let listed = Api::<Node>::all(client.clone())
        .list(&ListParams::default())
        .await;
    let nodes = listed.map(|list| list.items).unwrap_or_default();
    let spans = of_nodes(&client, &kubeconfig.ca, &nodes).await;
    for (node, span) in nodes.iter().zip(spans) {
        statuses.push(CertificateStatus {
            whose: format!("node {}", node.metadata.name.as_deref().unwrap_or_default()),
            span,
        });
    }
    statuses
}

/// Returns the validity of the kubeconfig's CA and client certificate.
pub fn own(kubeconfig: &Kubeconfig) -> Vec<CertificateStatus> {
    let mut statuses = vec![CertificateStatus {
        whose: CA.to_owned(),
        span: of_pem(&kubeconfig.ca),
    }];
    if let Some(cert) = kubeconfig.credential.certificate() {
        statuses.push(CertificateStatus {
            whose: format!("user {}", kubeconfig.user),
            span: of_pem(cert),
        });
    }
    statuses
}

/// Returns the validity of each node's certificate, in the order of `nodes`.
pub async fn of_nodes(
    client: &kube::Client,
    ca: &str,
    nodes: &[Node],
) -> Vec<Result<Span, SpanError>> {
    let requests = Vec::from_iter(nodes.iter().map(|node| of_node(client, ca, node)));
    let responses = futures::stream::iter(requests).buffered(NODES_AT_ONCE);
    responses.collect().await
}

/// Returns the validity of the certificate that the node presents to a server. The request goes
/// through a server because, on this machine's network, the node's private address may belong to
/// another host. If the server is of an older release that does not report the certificate, this
/// function connects to the node directly.
async fn of_node(client: &kube::Client, ca: &str, node: &Node) -> Result<Span, SpanError> {
    let address = address(node).ok_or(SpanError::NoAddress)?;
    let max_wait = if caravel_net::node::is_alive(node) {
        LIVE_NODE_TIMEOUT
    } else {
        HANDSHAKE_TIMEOUT
    };
    let name = node.metadata.name.as_deref().unwrap_or_default();
    match timeout(max_wait, node_route::of(client, name)).await {
        Ok(Some(Route::Reached {
            validity: (from, until),
            ..
        })) => Ok(Span { from, until }),
        Ok(Some(Route::Failed(why))) => Err(SpanError::Server(why)),
        Ok(None) => at(address, KUBELET_PORT, ca).await,
        Err(_) => Err(SpanError::Timeout(max_wait)),
    }
}

/// Returns the node's first InternalIP.
pub fn address(node: &Node) -> Option<IpAddr> {
    let addresses = node.status.as_ref()?.addresses.as_ref()?;
    let internal = addresses.iter().find(|one| one.type_ == "InternalIP")?;
    internal.address.parse().ok()
}

fn failed(whose: &str, why: &str) -> CertificateStatus {
    CertificateStatus {
        whose: whose.to_owned(),
        span: Err(SpanError::Server(why.to_owned())),
    }
}

/// Returns the validity of the certificate that the server at `url` presents.
pub async fn of_url(url: &str, ca: &str) -> Result<Span, SpanError> {
    let address = url.strip_prefix("https://").unwrap_or(url);
    let address: std::net::SocketAddr = address
        .parse()
        .map_err(|_| SpanError::Url(url.to_owned()))?;
    at(address.ip(), address.port(), ca).await
}

/// Returns the validity of the certificate presented at an address. The certificate must be signed
/// by `ca`.
pub async fn at(ip: IpAddr, port: u16, ca: &str) -> Result<Span, SpanError> {
    let result = timeout(
        HANDSHAKE_TIMEOUT,
        handshake_with((ip, port), ServerName::from(ip), ca),
    )
    .await;
    match result {
        Ok(Ok(span)) => Ok(span),
        Ok(Err(error)) => Err(SpanError::Read(error)),
        Err(_) => Err(SpanError::Timeout(HANDSHAKE_TIMEOUT)),
    }
}

/// Whether the server at `url` has a certificate that is not valid for `host`. Returns false if
/// the handshake fails for any other reason.
pub async fn lacks_name(url: &str, host: &str, ca: &str) -> bool {
    let handshake = async {
        let url = url::Url::parse(url)?;
        let url_host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())?;
        handshake_with((url_host, url.port().unwrap_or(443)), name, ca).await
    };
    let Ok(Err(error)) = timeout(HANDSHAKE_TIMEOUT, handshake).await else {
        return false;
    };
    let cause = error.downcast_ref().and_then(std::io::Error::get_ref);
    matches!(
        cause.and_then(|cause| cause.downcast_ref()),
        Some(rustls::Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
        ))
    )
}

async fn handshake_with(
    address: impl ToSocketAddrs,
    name: ServerName<'static>,
    ca: &str,
) -> anyhow::Result<Span> {
    let mut roots = rustls::RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(ca.as_bytes()) {
        roots.add(certificate?)?;
    }
    let config = caravel_tls::client()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let stream = caravel_host::net::connect(address).await?;
    let stream = tokio_rustls::TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await?;
    let chain = stream.get_ref().1.peer_certificates();
    let leaf = chain
        .and_then(|chain| chain.first())
        .context("it presented no certificate")?;
    span(leaf)
}

fn of_pem(pem: &str) -> Result<Span, SpanError> {
    let first = CertificateDer::from_pem_slice(pem.as_bytes());
    let first = first.map_err(|error| SpanError::Read(error.into()))?;
    span(&first).map_err(SpanError::Read)
}

fn span(certificate: &[u8]) -> anyhow::Result<Span> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate)
        .map_err(|error| anyhow::anyhow!("the certificate cannot be read: {error}"))?;
    let validity = certificate.validity();
    Ok(Span {
        from: validity.not_before.timestamp(),
        until: validity.not_after.timestamp(),
    })
}
