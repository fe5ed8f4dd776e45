//! Checks a URL with one GET request on a new connection. Certificates are not verified.

use anyhow::{Context as _, bail};
use caravel_http::probe::{Protocol, exchange, go_message};
use caravel_lab::{Layout, enter};
use http::{Request, Response, header};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use rustls::pki_types::ServerName;
use std::net::{IpAddr, SocketAddr};
use tokio::net::TcpSocket;
use url::{Position, Url};

/// Connects to `address`. If `from` names a host of the test cluster `layout`, the connection
/// starts in that host's network namespace. Otherwise it starts in the current one. The caller sets
/// the timeout.
pub(super) async fn get(
    url: &Url,
    layout: &Layout,
    from: Option<&str>,
    address: IpAddr,
) -> anyhow::Result<()> {
    let create = || match address {
        IpAddr::V4(_) => TcpSocket::new_v4(),
        IpAddr::V6(_) => TcpSocket::new_v6(),
    };
    let socket = match from {
        Some(host) => enter::in_network(layout, host, create)?,
        None => create()?,
    };
    let peer = SocketAddr::new(address, url.port_or_known_default().unwrap_or(80));
    let stream = match caravel_host::net::connect_socket(socket, peer).await {
        Ok(stream) => stream,
        Err(error) => bail!("{peer}: {}", go_message(&error)),
    };
    let server_name = match url.domain() {
        _ if url.scheme() != "https" => None,
        Some(name) => Some(ServerName::try_from(name.to_owned())?),
        None => Some(ServerName::IpAddress(address.into())),
    };
    let request = Request::get(&url[Position::BeforePath..Position::AfterQuery])
        .header(
            header::HOST,
            &url[Position::BeforeHost..Position::AfterPort],
        )
        .header(header::USER_AGENT, "caravel-lab-chaos")
        .body(Full::default())?;
    exchange(stream, server_name, Protocol::Http1, request, read).await
}

/// Reads the whole response, which must have a 2xx status. A redirect counts as a failure, because
/// the Ingress proxy sends one even if the application is down.
async fn read(response: Response<Incoming>) -> anyhow::Result<()> {
    let status = response.status();
    anyhow::ensure!(status.is_success(), "HTTP {status}");
    let mut body = response.into_body();
    while let Some(frame) = body.frame().await {
        frame.context("the response is incomplete")?;
    }
    Ok(())
}
