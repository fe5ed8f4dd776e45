//! Finds out how a server reaches a node, by sending a request through the server's node proxy. A
//! server connects either directly or through a *tunnel*. A node opens a tunnel to the server if it
//! cannot be reached directly, for example because it is behind NAT.

use caravel_apiserver::DIAL_ERROR;
use caravel_tunnel::protocol::{ROUTE, VALIDITY};
use http_body_util::{BodyExt as _, Limited};
use std::time::Duration;

/// The request's timeout. It is longer than the timeout with which a server connects to a node, so
/// that the server's error is received.
const TIMEOUT: Duration = Duration::from_secs(12);
const MAX_ERROR_BYTES: usize = 16 << 10;

pub(crate) enum Route {
    Reached {
        is_tunnelled: bool,
        /// The validity period of the node's certificate, as its start and end in Unix seconds.
        validity: (i64, i64),
    },
    /// The server could not connect to the node, for this reason.
    Failed(String),
}

/// Returns the route to `node`, or `None` if the request fails or the server reports no route.
/// Servers of earlier releases never report a route.
pub(crate) async fn of(client: &kube::Client, node: &str) -> Option<Route> {
    let exchange = async {
        let request = http::Request::get(format!("/api/v1/nodes/{node}/proxy/healthz/ping"));
        let request = request.body(kube::client::Body::empty()).ok()?;
        let (head, body) = client.send(request).await.ok()?.into_parts();
        let header = |name| head.headers.get(name)?.to_str().ok();
        if let Some((route, validity)) = header(ROUTE).zip(header(VALIDITY)) {
            let (from, until) = validity.split_once(',')?;
            return Some(Route::Reached {
                is_tunnelled: route == "tunnel",
                validity: (from.parse().ok()?, until.parse().ok()?),
            });
        }
        let body = Limited::new(body, MAX_ERROR_BYTES).collect().await.ok()?;
        let status: serde_json::Value = serde_json::from_slice(&body.to_bytes()).ok()?;
        let (_, cause) = (status["message"].as_str()?).split_once(DIAL_ERROR)?;
        Some(Route::Failed(cause.to_owned()))
    };
    let exchange = tokio::time::timeout(TIMEOUT, Box::pin(exchange));
    exchange.await.ok()?
}
