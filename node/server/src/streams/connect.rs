//! `CONNECT address:port`: a TCP connection to a pod of this node, for API servers that have no
//! route to the pod network.
//!
//! Each connection has a task, which exits when both sides have closed the connection, or at the
//! first error.

use std::net::SocketAddr;
use std::time::Duration;

use caravel_http::probe::go_message;
use http::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;

use crate::message::{Body, RequestBody, text};
use crate::state::State;

const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn serve(state: &State, request: Request<RequestBody>) -> Response<Body> {
    let address = request
        .uri()
        .authority()
        .and_then(|to| to.as_str().parse::<SocketAddr>().ok());
    let is_local_pod = |address: &SocketAddr| {
        state
            .pods
            .list()
            .iter()
            .any(|pod| [pod.ip, pod.second_ip].contains(&Some(address.ip())))
    };
    let Some(address) = address.filter(is_local_pod) else {
        return text(
            StatusCode::NOT_FOUND,
            "no pod of this node has that address",
        );
    };
    let failed = |reason: &str| {
        text(
            StatusCode::BAD_GATEWAY,
            &format!("dial tcp {address}: {reason}"),
        )
    };
    let mut pod_stream =
        match tokio::time::timeout(DIAL_TIMEOUT, caravel_host::net::connect(address)).await {
            Ok(Ok(stream)) => stream,
            // `go_message` words the error as Go would.
            Ok(Err(error)) => return failed(&go_message(&error)),
            Err(_) => return failed("i/o timeout"),
        };
    let _ = pod_stream.set_nodelay(true);
    caravel_host::spawn(async move {
        if let Ok(client) = hyper::upgrade::on(request).await {
            let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut pod_stream).await;
        }
    });
    text(StatusCode::OK, "")
}
