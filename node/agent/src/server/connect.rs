//! `CONNECT address:port`: a TCP connection to a pod of this node, for servers that have no route to pods.

use std::net::SocketAddr;
use std::time::Duration;

use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

use super::{Body, State, listener, text};
use crate::probes::client::plain;

const DIAL: Duration = Duration::from_secs(5);

pub(super) async fn answer(state: &State, request: Request<Incoming>) -> Response<Body> {
    let address = request
        .uri()
        .authority()
        .and_then(|to| to.as_str().parse::<SocketAddr>().ok());
    let is_here = |address: &SocketAddr| {
        state
            .pods
            .list()
            .iter()
            .any(|pod| [pod.ip, pod.second_ip].contains(&Some(address.ip())))
    };
    let Some(address) = address.filter(is_here) else {
        return text(
            StatusCode::NOT_FOUND,
            "no pod of this node has that address",
        );
    };
    let failed = |why: &str| {
        text(
            StatusCode::BAD_GATEWAY,
            &format!("dial tcp {address}: {why}"),
        )
    };
    let mut pod = match tokio::time::timeout(DIAL, TcpStream::connect(address)).await {
        Ok(Ok(pod)) => pod,
        Ok(Err(error)) => return failed(&plain(&error)),
        Err(_) => return failed("i/o timeout"),
    };
    let _ = pod.set_nodelay(true);
    listener::session(async move {
        if let Ok(client) = hyper::upgrade::on(request).await {
            let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut pod).await;
        }
    });
    text(StatusCode::OK, "")
}
