//! What probes and hooks do: run a command, ask by HTTP, open a connection, sleep.
//!
//! Bounded in time by the caller and in bytes here. Follows pkg/probe and pkg/kubelet/lifecycle, messages included.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use k8s_openapi::api::core::v1::{Container, HTTPGetAction, LifecycleHandler};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use tokio::net::TcpStream;
use url::{Position, Url};

use crate::world::NodeContext;

/// Output of a command that is kept, as upstream.
pub(crate) const OUTPUT: usize = 10 * 1024;
/// A hook ends with its container's grace period; this is for what has none.
const HOOK: Duration = Duration::from_secs(3600);
const CONNECT: Duration = Duration::from_secs(30);
const REDIRECTS: usize = 10;

/// Runs a lifecycle hook.
pub(crate) async fn run(
    world: &NodeContext,
    id: &str,
    container: &Container,
    ip: Option<IpAddr>,
    hook: &LifecycleHandler,
) -> Result<(), String> {
    if let Some(exec) = &hook.exec {
        let command = exec.command.clone().unwrap_or_default();
        let shown = command.join(" ");
        let out = world
            .runtime
            .exec_sync(id, command, HOOK, OUTPUT)
            .await
            .map_err(|e| e.to_string())?;
        return match out.code {
            0 => Ok(()),
            code => Err(format!(
                "command '{shown}' exited with {code}: {}",
                String::from_utf8_lossy(&out.output)
            )),
        };
    }
    if let Some(sleep) = &hook.sleep {
        tokio::time::sleep(Duration::from_secs(
            u64::try_from(sleep.seconds).unwrap_or(0),
        ))
        .await;
        return Ok(());
    }
    if let Some(get) = &hook.http_get {
        // A hook has done its work once it is answered, whatever the status.
        return http_get(container, ip, get, HOOK).await.map(drop);
    }
    if let Some(tcp) = &hook.tcp_socket {
        return connect(container, tcp.host.as_deref(), ip, &tcp.port, CONNECT)
            .await
            .map(drop);
    }
    Err("invalid handler: it names no action".into())
}

/// The status, and the first `OUTPUT` bytes of the body.
pub(crate) type Page = (u16, Vec<u8>);

/// The last page. Redirects are followed as long as they stay on the same host.
pub(crate) async fn http_get(
    container: &Container,
    ip: Option<IpAddr>,
    get: &HTTPGetAction,
    timeout: Duration,
) -> Result<Page, String> {
    let path = get.path.as_deref().unwrap_or_default();
    let path = path.strip_prefix('/').unwrap_or(path);
    let scheme = get.scheme.as_deref().unwrap_or("http");
    let address = address(container, get.host.as_deref(), ip, &get.port)?;
    let first =
        Url::parse(&format!("{scheme}://{address}/{path}")).map_err(|error| error.to_string())?;
    let exchange = async {
        let mut url = first.clone();
        for _ in 0..REDIRECTS {
            let (page, location) = ask(&url, get).await?;
            match location.and_then(|location| url.join(&location).ok()) {
                Some(next) if next.host() == first.host() => url = next,
                _ => return Ok(page),
            }
        }
        Err(format!("stopped after {REDIRECTS} redirects"))
    };
    let late = "context deadline exceeded (Client.Timeout exceeded while awaiting headers)";
    let result = tokio::time::timeout(timeout, exchange)
        .await
        .unwrap_or_else(|_| Err(late.into()));
    result.map_err(|error| format!("Get \"{first}\": {error}"))
}

/// The pod's own headers replace ours of the same name.
fn headers(url: &Url, get: &HTTPGetAction) -> Result<HeaderMap, http::Error> {
    let mut headers = HeaderMap::new();
    for own in get.http_headers.iter().flatten() {
        headers.append(
            HeaderName::try_from(&own.name)?,
            HeaderValue::try_from(&own.value)?,
        );
    }
    for (name, value) in [
        (header::USER_AGENT, "kube-probe/1.37"),
        (header::ACCEPT, "*/*"),
        (header::HOST, url.authority()),
    ] {
        if headers.entry(&name).or_insert(value.try_into()?).is_empty() {
            headers.remove(name);
        }
    }
    Ok(headers)
}

/// The page, and where a redirect leads.
async fn ask(url: &Url, get: &HTTPGetAction) -> Result<(Page, Option<String>), String> {
    let mut request = http::Request::get(&url[Position::BeforePath..Position::AfterQuery])
        .body(Empty::new())
        .map_err(|e| e.to_string())?;
    *request.headers_mut() = headers(url, get).map_err(|e| e.to_string())?;
    let is_http2 = get.protocol.as_deref() == Some("HTTP2");
    if is_http2 {
        // HTTP/2 has the scheme and the host in the request's target.
        let host = request.headers_mut().remove(header::HOST);
        let host = host
            .as_ref()
            .and_then(|it| it.to_str().ok())
            .unwrap_or(url.authority());
        let target = format!("{}://{host}{}", url.scheme(), request.uri());
        *request.uri_mut() = target
            .parse()
            .map_err(|_| format!("invalid host {host:?}"))?;
    }
    let host = url.host_str().unwrap_or_default();
    let address = format!("{host}:{}", url.port_or_known_default().unwrap_or(80));
    let stream = TcpStream::connect(&address)
        .await
        .map_err(|e| format!("dial tcp {address}: connect: {}", plain(&e)))?;
    if url.scheme() != "https" {
        return answer(TokioIo::new(stream), request, is_http2).await;
    }
    let name = rustls::pki_types::ServerName::try_from(host.trim_matches(['[', ']']).to_owned())
        .map_err(|e| e.to_string())?;
    let connector = match is_http2 {
        true => crate::probes::insecure_tls::http2_connector(),
        false => crate::probes::insecure_tls::connector(),
    };
    let stream = connector
        .connect(name, stream)
        .await
        .map_err(|e| e.to_string())?;
    answer(TokioIo::new(stream), request, is_http2).await
}

async fn answer<S>(
    stream: S,
    request: http::Request<Empty<Bytes>>,
    is_http2: bool,
) -> Result<(Page, Option<String>), String>
where
    S: hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
{
    let failed = |error: hyper::Error| error.to_string();
    let (response, connection) = if is_http2 {
        let opened = http2::handshake(TokioExecutor::new(), stream).await;
        let (mut sender, connection) = opened.map_err(failed)?;
        (
            async move { sender.send_request(request).await }.left_future(),
            connection.left_future(),
        )
    } else {
        let (mut sender, connection) = http1::handshake(stream).await.map_err(failed)?;
        (
            async move { sender.send_request(request).await }.right_future(),
            connection.right_future(),
        )
    };
    let exchange = async {
        let response = response.await.map_err(failed)?;
        let code = response.status().as_u16();
        let location = response
            .headers()
            .get(header::LOCATION)
            .filter(|_| response.status().is_redirection())
            .and_then(|to| to.to_str().ok())
            .map(str::to_owned);
        // Read, so that the server does not see a broken connection.
        let (mut frames, mut body) = (response.into_body(), Vec::new());
        while body.len() < OUTPUT
            && let Some(Ok(frame)) = frames.frame().await
        {
            body.extend(frame.into_data().unwrap_or_default());
        }
        body.truncate(OUTPUT);
        Ok(((code, body), location))
    };
    tokio::pin!(exchange);
    // The connection is driven here and ends with this function: no task is left behind.
    tokio::select! {
        biased;
        result = &mut exchange => result,
        ended = connection => match ended {
            Ok(()) => exchange.await,
            Err(error) => Err(error.to_string()),
        },
    }
}

pub(crate) async fn connect(
    container: &Container,
    host: Option<&str>,
    ip: Option<IpAddr>,
    to: &IntOrString,
    timeout: Duration,
) -> Result<TcpStream, String> {
    let address = address(container, host, ip, to)?;
    match tokio::time::timeout(timeout, TcpStream::connect(&address)).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(error)) => Err(format!("dial tcp {address}: connect: {}", plain(&error))),
        Err(_) => Err(format!("dial tcp {address}: i/o timeout")),
    }
}

/// A port by number, or by the name that the container gave it.
fn port(container: &Container, port: &IntOrString) -> Result<u16, String> {
    let number = match port {
        IntOrString::Int(number) => Some(*number),
        IntOrString::String(name) => name.parse::<i32>().ok().or_else(|| {
            container
                .ports
                .iter()
                .flatten()
                .find(|p| p.name.as_deref() == Some(name))
                .map(|p| p.container_port)
        }),
    };
    number
        .and_then(|n| u16::try_from(n).ok())
        .filter(|n| *n > 0)
        .ok_or_else(|| "couldn't find port".to_owned())
}

/// What the system said, in Go's words.
pub(crate) fn plain(error: &std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::ConnectionRefused => "connection refused".into(),
        std::io::ErrorKind::HostUnreachable => "no route to host".into(),
        std::io::ErrorKind::NetworkUnreachable => "network is unreachable".into(),
        _ => error.to_string(),
    }
}

fn address(
    container: &Container,
    host: Option<&str>,
    ip: Option<IpAddr>,
    to: &IntOrString,
) -> Result<String, String> {
    let port = port(container, to)?;
    let host = host
        .filter(|h| !h.is_empty())
        .map(str::to_owned)
        .or_else(|| ip.map(|ip| ip.to_string()))
        .ok_or("the pod has no address yet")?;
    Ok(caravel_net::host_port(&host, port))
}
