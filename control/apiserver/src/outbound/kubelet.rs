//! Requests to a node's kubelet API: logs, exec, attach, port-forward and the node proxy.
//!
//! Each request opens its own TLS connection with the API server's client certificate. The API
//! server connects directly, or through a tunnel that the node has opened. An upgraded connection
//! is copied as bytes, so this code parses neither SPDY nor WebSocket. Upstream:
//! pkg/registry/core/pod/rest, .../node/strategy.go.

use crate::connection::body::{Body, BoxError, empty};
use crate::connection::spawn;
use caravel_net::host_port;
use caravel_tunnel::{Connection, Dialer, Node as Target};
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Node;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_HEAD_TIMEOUT: Duration = Duration::from_secs(30);
const PORT: u16 = 10250;

/// Why a request to a node failed.
#[derive(Debug, thiserror::Error)]
pub enum KubeletError {
    #[error("no preferred addresses found; known addresses: []")]
    NoAddress,
    #[error("dial tcp {0}:{1}: {2}")]
    Dial(String, u16, #[source] std::io::Error),
    #[error("dial tcp {0}:{1}: i/o timeout")]
    Timeout(String, u16),
    #[error("request to {0}: {1}")]
    Request(String, #[source] BoxError),
}

/// The address of a node, a pod or a server.
#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    pub host: String,
    pub port: u16,
}

impl From<&Target> for Endpoint {
    fn from(node: &Target) -> Self {
        Self {
            host: node.host.clone(),
            port: node.port,
        }
    }
}

/// The address of a node: its InternalIP, else its ExternalIP or Hostname.
pub fn target(node: &Node) -> Result<Target, KubeletError> {
    let status = node.status.as_ref();
    let addresses = status
        .and_then(|status| status.addresses.as_deref())
        .unwrap_or_default();
    let host = ["InternalIP", "ExternalIP", "Hostname"]
        .iter()
        .find_map(|kind| addresses.iter().find(|address| address.type_ == *kind))
        .map(|address| address.address.clone())
        .ok_or(KubeletError::NoAddress)?;
    let port = status
        .and_then(|status| status.daemon_endpoints.as_ref())
        .and_then(|endpoints| endpoints.kubelet_endpoint.as_ref())
        .and_then(|endpoint| u16::try_from(endpoint.port).ok())
        .filter(|port| *port != 0)
        .unwrap_or(PORT);
    let name = node.metadata.name.clone().unwrap_or_default();
    Ok(Target { name, host, port })
}

/// Sends a request to the node, and returns its response with the body still streaming.
pub async fn send(
    dialer: &Dialer,
    node: &Target,
    request: Request<Body>,
) -> Result<Response<hyper::body::Incoming>, KubeletError> {
    let stream = connect(dialer, node).await?.stream;
    send_over(stream, &node.into(), request).await
}

/// Like [`send`], but to another server. Servers always connect to each other directly.
pub(crate) async fn send_to_server(
    tls: Arc<rustls::ClientConfig>,
    server: &Endpoint,
    request: Request<Body>,
) -> Result<Response<hyper::body::Incoming>, KubeletError> {
    let connecting = caravel_tls::connect(tls, &server.host, server.port);
    let stream = Box::new(with_connect_timeout(server.clone(), Box::pin(connecting)).await?);
    send_over(stream, server, request).await
}

pub(crate) async fn connect(dialer: &Dialer, node: &Target) -> Result<Connection, KubeletError> {
    with_connect_timeout(node.into(), Box::pin(dialer.connect(node))).await
}

async fn with_connect_timeout<T>(
    Endpoint { host, port }: Endpoint,
    connecting: BoxFuture<'_, std::io::Result<T>>,
) -> Result<T, KubeletError> {
    tokio::time::timeout(CONNECT_TIMEOUT, connecting)
        .await
        .map_err(|_| KubeletError::Timeout(host.clone(), port))?
        .map_err(|error| KubeletError::Dial(host, port, error))
}

async fn send_over(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    endpoint: &Endpoint,
    request: Request<Body>,
) -> Result<Response<hyper::body::Incoming>, KubeletError> {
    let Endpoint { host, port } = endpoint.clone();
    let failed = |error: hyper::Error| KubeletError::Request(host.clone(), error.into());
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(failed)?;
    spawn::drive(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "connection to node ended");
        }
    });
    tokio::time::timeout(RESPONSE_HEAD_TIMEOUT, sender.send_request(request))
        .await
        .map_err(|_| KubeletError::Timeout(host.clone(), port))?
        .map_err(failed)
}

/// The hop-by-hop headers, which are not forwarded. An upgrade keeps `Connection`.
const HOP_BY_HOP: [header::HeaderName; 6] = [
    header::CONNECTION,
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
];

/// Returns the headers to forward. Hop-by-hop headers, credentials, impersonation headers and
/// `Host` are removed.
pub(crate) fn forwardable_headers(headers: &HeaderMap, upgrade: bool) -> HeaderMap {
    let mut out = headers.clone();
    for name in HOP_BY_HOP {
        if !(upgrade && name == header::CONNECTION) {
            out.remove(name);
        }
    }
    if !upgrade {
        out.remove(header::UPGRADE);
    }
    // The caller's credentials are removed, including a token in a WebSocket protocol. The API
    // server authenticates as itself.
    out.remove(header::AUTHORIZATION);
    out.remove(header::SEC_WEBSOCKET_PROTOCOL);
    for offered in headers.get_all(header::SEC_WEBSOCKET_PROTOCOL) {
        let protocols = offered
            .to_str()
            .unwrap_or_default()
            .split(',')
            .map(str::trim);
        let rest: Vec<&str> = protocols
            .filter(|protocol| !protocol.starts_with(caravel_auth::authn::TOKEN_PROTOCOL))
            .collect();
        if let Ok(rest) = HeaderValue::from_str(&rest.join(", "))
            && !rest.is_empty()
        {
            out.append(header::SEC_WEBSOCKET_PROTOCOL, rest);
        }
    }
    out.remove(header::HOST);
    let impersonation: Vec<_> = out
        .keys()
        .filter(|name| name.as_str().starts_with("impersonate-"))
        .cloned()
        .collect();
    for name in impersonation {
        out.remove(name);
    }
    out
}

/// Whether the client requests a protocol upgrade.
pub(crate) fn wants_upgrade(headers: &HeaderMap) -> bool {
    headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .any(|value| {
            value
                .split(',')
                .any(|token| token.trim().eq_ignore_ascii_case("upgrade"))
        })
}

/// Forwards a request to `path_and_query` on the node, and returns the response. After a protocol
/// upgrade, bytes are copied in both directions.
pub(crate) async fn forward(
    dialer: &Dialer,
    node: &Target,
    path_and_query: &str,
    original: Request<Body>,
) -> Result<Response<Body>, KubeletError> {
    let stream = connect(dialer, node).await?.stream;
    forward_over(stream, &node.into(), path_and_query, original).await
}

/// A request extension: the `Host` to send instead of the endpoint's address.
#[derive(Clone)]
pub(crate) struct ClientHost(pub String);

/// A request extension which says that this process itself is the WebSocket's client. The upgraded
/// connection is then not tunnelled to a remote client, and the caller takes it from the response.
#[derive(Clone, Copy)]
pub(crate) struct OwnWebSocket;

/// Like [`forward`], but on a connection that is already open.
pub(crate) async fn forward_over(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    endpoint: &Endpoint,
    path_and_query: &str,
    mut original: Request<Body>,
) -> Result<Response<Body>, KubeletError> {
    let failed = |error: http::Error| KubeletError::Request(endpoint.host.clone(), error.into());
    let upgrade = wants_upgrade(original.headers());
    let client_upgrade = upgrade.then(|| hyper::upgrade::on(&mut original));
    // The `StreamSlot` counts an upgraded connection against the server's limit on streams.
    let stream_slot = original.extensions_mut().remove();
    let mut headers = forwardable_headers(original.headers(), upgrade);
    let address = host_port(&endpoint.host, endpoint.port);
    let host = match original.extensions().get::<ClientHost>() {
        Some(ClientHost(client_host)) => client_host,
        None => &address,
    };
    if let Ok(value) = HeaderValue::from_str(host) {
        headers.insert(header::HOST, value);
    }
    let is_own_websocket = original.extensions().get::<OwnWebSocket>().is_some();
    // A WebSocket handshake must be a GET, even if the request was authorized as a POST.
    let method = if is_own_websocket {
        Method::GET
    } else {
        original.method().clone()
    };
    let mut request = Request::builder()
        .method(method)
        .uri(path_and_query)
        .body(())
        .map_err(failed)?;
    *request.headers_mut() = headers;
    let body = if upgrade {
        empty()
    } else {
        original.into_body()
    };
    let mut response = send_over(stream, endpoint, request.map(|()| body)).await?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let Some(client) = client_upgrade else {
            return Err(KubeletError::Request(
                endpoint.host.clone(),
                "the node switched protocols without an upgrade request".into(),
            ));
        };
        if !is_own_websocket {
            spawn::tunnel(client, hyper::upgrade::on(&mut response), stream_slot);
        }
        let (parts, _) = response.into_parts();
        return Ok(Response::from_parts(parts, empty()));
    }
    let (mut parts, body) = response.into_parts();
    for name in HOP_BY_HOP {
        parts.headers.remove(name);
    }
    Ok(Response::from_parts(
        parts,
        body.map_err(Into::into).boxed_unsync(),
    ))
}

/// Sends a GET without a body, for example to read a log.
pub(crate) async fn get(
    dialer: &Dialer,
    node: &Target,
    path_and_query: &str,
) -> Result<Response<hyper::body::Incoming>, KubeletError> {
    let failed = |error: BoxError| KubeletError::Request(node.host.clone(), error);
    let uri: Uri = path_and_query
        .parse()
        .map_err(|error: http::uri::InvalidUri| failed(error.into()))?;
    let request = Request::builder()
        .method(Method::GET)
        .uri(uri)
        .header(header::HOST, host_port(&node.host, node.port))
        .body(empty())
        .map_err(|error| failed(error.into()))?;
    send(dialer, node, request).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_of_a_node() {
        let node: Node = serde_json::from_value(serde_json::json!({
            "metadata": {"name": "n"},
            "status": {"addresses": [{"type": "Hostname", "address": "n"}, {"type": "InternalIP", "address": "10.0.0.7"}],
                       "daemonEndpoints": {"kubeletEndpoint": {"Port": 10350}}}
        }))
        .unwrap();
        assert_eq!(
            target(&node).unwrap(),
            Target {
                name: "n".into(),
                host: "10.0.0.7".into(),
                port: 10350
            }
        );
        assert!(matches!(
            target(&Node::default()),
            Err(KubeletError::NoAddress)
        ));
    }

    #[test]
    fn credentials_are_not_forwarded() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("authorization", "Bearer x"),
            ("connection", "Upgrade"),
            ("upgrade", "SPDY/3.1"),
            ("impersonate-user", "bob"),
            ("x-stream-protocol-version", "v5"),
        ] {
            headers.insert(name, value.parse().unwrap());
        }
        let names = |upgrade| {
            let mut names: Vec<_> = forwardable_headers(&headers, upgrade)
                .keys()
                .map(ToString::to_string)
                .collect();
            names.sort();
            names
        };
        assert_eq!(
            names(true),
            ["connection", "upgrade", "x-stream-protocol-version"]
        );
        assert_eq!(names(false), ["x-stream-protocol-version"]);
    }
}
