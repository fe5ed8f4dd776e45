//! The reasons why a request got no response from a pod. `Display` gives the details for the log.
//! `Failure::text` gives a message for the client, which reveals no address in the cluster.

use std::error::Error as _;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::limits::shares::Full;
use crate::proxy::body::BoxError;

#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The proxy is at its capacity, and this client or namespace uses the most.
    #[error(transparent)]
    Full(#[from] Full),
    #[error("it has no endpoints")]
    NoEndpoints,
    #[error("the route sets a Host that is not valid")]
    InvalidHost,
    #[error("connect to {0}: {1}")]
    Connect(SocketAddr, Arc<std::io::Error>),
    #[error("the node of {0} is unreachable")]
    Unreachable(SocketAddr),
    #[error("TLS handshake with {0}: {1}")]
    Tls(SocketAddr, Arc<BoxError>),
    #[error("{0} did not start HTTP/2")]
    NoHttp2(SocketAddr),
    #[error("all connections to {0} are at its stream limit")]
    StreamLimit(SocketAddr),
    #[error("request to {pod}: {error}{}", error.source().map(|cause| format!(": {cause}")).unwrap_or_default())]
    Http {
        pod: SocketAddr,
        error: Arc<hyper::Error>,
    },
}

impl Failure {
    pub(super) fn http(pod: SocketAddr, error: hyper::Error) -> Self {
        Self::Http {
            pod,
            error: error.into(),
        }
    }

    /// Whether the pod responded with invalid HTTP. Such a request is not retried, as in nginx.
    pub(super) fn is_invalid_response(&self) -> bool {
        matches!(self, Self::Http { error, .. } if error.is_parse())
    }

    /// Returns how long other requests should avoid the pod. Only a failure to connect counts,
    /// because the fault may otherwise be the request's or the route's.
    pub(super) fn avoid_for(&self) -> Option<Duration> {
        match self {
            // A pod that refuses connections is avoided for only a second. Trying it again is
            // cheap, and a pod without a readiness probe may be about to listen.
            Self::Connect(_, error) if error.kind() == ErrorKind::ConnectionRefused => {
                Some(Duration::from_secs(1))
            }
            Self::Connect(..) => Some(Duration::from_secs(10)),
            _ => None,
        }
    }

    /// The body of the 502 response.
    pub fn text(&self) -> &'static str {
        match self {
            Self::Connect(_, error) => match error.kind() {
                ErrorKind::ConnectionRefused => {
                    "the backend cannot be reached: connection refused\n"
                }
                ErrorKind::TimedOut => "the backend cannot be reached: connection timed out\n",
                _ => "the backend cannot be reached\n",
            },
            Self::Full(_) | Self::NoEndpoints | Self::Unreachable(_) => {
                "the backend cannot be reached\n"
            }
            Self::InvalidHost => "the route sets a Host that is not valid\n",
            Self::Tls(..) => "the TLS handshake with the backend failed\n",
            Self::NoHttp2(_) => "the backend does not speak HTTP/2\n",
            Self::StreamLimit(_) => "the backend is at its limit of HTTP/2 streams\n",
            Self::Http { .. } if self.is_invalid_response() => {
                "the backend's response is not valid HTTP, or its headers are too large\n"
            }
            Self::Http { .. } => "the backend closed the connection without a response\n",
        }
    }
}
