//! The actions of probes and lifecycle hooks: exec, HTTP GET, TCP connect and sleep.
//!
//! The caller limits an action's duration, and this module limits its output. The behaviour and the
//! error messages follow Kubernetes' `pkg/probe` and `pkg/kubelet/lifecycle`.

use std::net::IpAddr;
use std::time::Duration;

use caravel_http::probe::{self as client, Protocol};
use caravel_runtime::Runtime;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use k8s_openapi::api::core::v1::{Container, HTTPGetAction, LifecycleHandler};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use url::{Position, Url};

/// The most bytes of a command's output or a response's body that are kept, as upstream.
pub(crate) const MAX_OUTPUT_BYTES: usize = 10 * 1024;
/// The timeout of a hook. A preStop hook is also bounded by the grace period, but a postStart hook has no other limit.
const HOOK_TIMEOUT: Duration = Duration::from_secs(3600);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_REDIRECTS: usize = 10;

/// Why the action of a probe or a hook failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ActionError {
    #[error(transparent)]
    Runtime(#[from] caravel_runtime::RuntimeError),
    #[error("command '{command}' exited with {code}: {output}")]
    Exit {
        command: String,
        code: i32,
        output: String,
    },
    #[error("invalid handler: it names no action")]
    EmptyHook,
    #[error("missing probe handler")]
    EmptyProbe,
    #[error("couldn't find port")]
    UnknownPort,
    #[error("the pod has no address yet")]
    NoAddress,
    #[error("dial tcp {0}: i/o timeout")]
    DialTimeout(String),
    #[error(transparent)]
    Client(#[from] client::ClientError),
    #[error(transparent)]
    Socket(#[from] std::io::Error),
    #[error(transparent)]
    Url(#[from] url::ParseError),
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error(transparent)]
    ServerName(#[from] rustls::pki_types::InvalidDnsNameError),
    #[error("invalid host {host:?}")]
    Host {
        host: String,
        source: http::uri::InvalidUri,
    },
    #[error("stopped after {MAX_REDIRECTS} redirects")]
    Redirects,
    #[error("context deadline exceeded (Client.Timeout exceeded while awaiting headers)")]
    HttpTimeout,
    #[error("Get \"{url}\": {source}")]
    Get {
        url: String,
        source: Box<ActionError>,
    },
    #[error("HTTP probe failed with statuscode: {0}")]
    HttpStatus(u16),
    #[error(transparent)]
    Body(Box<dyn std::error::Error + Send + Sync>),
    #[error("timeout: health rpc did not complete within {0}s")]
    GrpcTimeout(u64),
    #[error("this server does not implement the grpc health protocol (grpc.health.v1.Health)")]
    GrpcUnimplemented,
    #[error("health rpc failed: grpc-status {0}")]
    GrpcStatus(String),
    #[error("service unhealthy (responded with {0:?})")]
    NotServing(&'static str),
}

/// Runs a lifecycle hook of the container with the ID `id`. `ip` is the pod's address.
pub(crate) async fn run(
    runtime: &dyn Runtime,
    id: &str,
    container: &Container,
    ip: Option<IpAddr>,
    hook: &LifecycleHandler,
) -> Result<(), ActionError> {
    if let Some(exec) = &hook.exec {
        let command = exec.command.clone().unwrap_or_default();
        let shown = command.join(" ");
        let out = runtime
            .exec_sync(id, command, HOOK_TIMEOUT, MAX_OUTPUT_BYTES)
            .await?;
        return match out.code {
            0 => Ok(()),
            code => Err(ActionError::Exit {
                command: shown,
                code,
                output: String::from_utf8_lossy(&out.output).into_owned(),
            }),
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
        // A hook succeeds with any HTTP response, whatever its status code.
        return http_get(container, ip, get, HOOK_TIMEOUT).await.map(drop);
    }
    if let Some(tcp) = &hook.tcp_socket {
        return connect(
            container,
            tcp.host.as_deref(),
            ip,
            &tcp.port,
            CONNECT_TIMEOUT,
        )
        .await
        .map(drop);
    }
    Err(ActionError::EmptyHook)
}

/// An HTTP response: the status code, and the first `MAX_OUTPUT_BYTES` bytes of the body.
pub(crate) type StatusAndBody = (u16, Vec<u8>);

/// Sends the GET request, and returns the final response. Redirects are followed as long as they stay on the same host.
pub(crate) async fn http_get(
    container: &Container,
    ip: Option<IpAddr>,
    get: &HTTPGetAction,
    timeout: Duration,
) -> Result<StatusAndBody, ActionError> {
    let path = get.path.as_deref().unwrap_or_default();
    let path = path.strip_prefix('/').unwrap_or(path);
    let scheme = get.scheme.as_deref().unwrap_or("http");
    let address = address(container, get.host.as_deref(), ip, &get.port)?;
    let first = Url::parse(&format!("{scheme}://{address}/{path}"))?;
    let exchange = async {
        let mut url = first.clone();
        for _ in 0..MAX_REDIRECTS {
            let (response, location) = get_once(&url, get).await?;
            match location.and_then(|location| url.join(&location).ok()) {
                Some(next) if next.host() == first.host() => url = next,
                _ => return Ok(response),
            }
        }
        Err(ActionError::Redirects)
    };
    let result = tokio::time::timeout(timeout, exchange)
        .await
        .unwrap_or(Err(ActionError::HttpTimeout));
    result.map_err(|error| ActionError::Get {
        url: first.into(),
        source: Box::new(error),
    })
}

fn host_and_port(url: &Url) -> String {
    let port = url.port_or_known_default().unwrap_or(80);
    format!("{}:{port}", url.host_str().unwrap_or_default())
}

/// Builds the request's headers. The headers in the pod spec replace the defaults of the same name,
/// and an empty value removes the default.
fn headers(url: &Url, get: &HTTPGetAction) -> Result<HeaderMap, http::Error> {
    let mut headers = HeaderMap::new();
    for declared in get.http_headers.iter().flatten() {
        headers.append(
            HeaderName::try_from(&declared.name)?,
            HeaderValue::try_from(&declared.value)?,
        );
    }
    for (name, value) in [
        (header::USER_AGENT, "kube-probe/1.37"),
        (header::ACCEPT, "*/*"),
        (header::CONNECTION, "close"),
    ] {
        if headers.entry(&name).or_insert(value.try_into()?).is_empty() {
            headers.remove(name);
        }
    }
    if headers.get(header::HOST).is_none_or(HeaderValue::is_empty) {
        headers.insert(header::HOST, host_and_port(url).try_into()?);
    }
    Ok(headers)
}

/// Sends one request. Returns the response, and its `Location` if it is a redirect.
async fn get_once(
    url: &Url,
    get: &HTTPGetAction,
) -> Result<(StatusAndBody, Option<String>), ActionError> {
    let mut request = http::Request::get(&url[Position::BeforePath..Position::AfterQuery])
        .body(Full::default())?;
    *request.headers_mut() = headers(url, get)?;
    let protocol = match get.protocol.as_deref() {
        Some("HTTP2") => Protocol::Http2,
        _ => Protocol::Http1,
    };
    if protocol == Protocol::Http2 {
        request.headers_mut().remove(header::CONNECTION);
        // HTTP/2 has the scheme and the host in the request's target.
        let host = request.headers_mut().remove(header::HOST);
        let host = host
            .as_ref()
            .and_then(|value| value.to_str().ok())
            .unwrap_or(url.authority());
        let target = format!("{}://{host}{}", url.scheme(), request.uri());
        *request.uri_mut() = target.parse().map_err(|source| ActionError::Host {
            host: host.to_owned(),
            source,
        })?;
    }
    let host = url.host_str().unwrap_or_default();
    let stream = client::dial(&host_and_port(url)).await?;
    let server_name = (url.scheme() == "https")
        .then(|| ServerName::try_from(host.trim_matches(['[', ']']).to_owned()))
        .transpose()?;
    client::exchange(stream, server_name, protocol, request, read).await
}

async fn read(
    response: http::Response<Incoming>,
) -> Result<(StatusAndBody, Option<String>), ActionError> {
    let code = response.status().as_u16();
    let location = response
        .headers()
        .get(header::LOCATION)
        .filter(|_| response.status().is_redirection())
        .and_then(|to| to.to_str().ok())
        .map(str::to_owned);
    // Read the body, so that the server does not see a broken connection.
    let mut frames = response.into_body();
    let mut body = Vec::new();
    while body.len() < MAX_OUTPUT_BYTES
        && let Some(Ok(frame)) = frames.frame().await
    {
        body.extend(frame.into_data().unwrap_or_default());
    }
    body.truncate(MAX_OUTPUT_BYTES);
    Ok(((code, body), location))
}

pub(crate) async fn connect(
    container: &Container,
    host: Option<&str>,
    ip: Option<IpAddr>,
    port_spec: &IntOrString,
    timeout: Duration,
) -> Result<TcpStream, ActionError> {
    let address = address(container, host, ip, port_spec)?;
    match tokio::time::timeout(timeout, client::dial(&address)).await {
        Ok(stream) => Ok(stream?),
        Err(_) => Err(ActionError::DialTimeout(address)),
    }
}

/// Resolves a port that is given as a number, or as the name of one of the container's ports.
pub(crate) fn port(container: &Container, port: &IntOrString) -> Result<u16, ActionError> {
    let number = match port {
        IntOrString::Int(number) => Some(*number),
        IntOrString::String(name) => name.parse::<i32>().ok().or_else(|| {
            container
                .ports
                .iter()
                .flatten()
                .find(|declared| declared.name.as_deref() == Some(name))
                .map(|declared| declared.container_port)
        }),
    };
    number
        .and_then(|number| u16::try_from(number).ok())
        .filter(|number| *number > 0)
        .ok_or(ActionError::UnknownPort)
}

fn address(
    container: &Container,
    host: Option<&str>,
    ip: Option<IpAddr>,
    port_spec: &IntOrString,
) -> Result<String, ActionError> {
    let port = port(container, port_spec)?;
    let host = host
        .filter(|host| !host.is_empty())
        .map(str::to_owned)
        .or_else(|| ip.map(|ip| ip.to_string()))
        .ok_or(ActionError::NoAddress)?;
    Ok(caravel_net::host_port(&host, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_names_its_host_and_closes_its_connection() {
        let get = serde_json::json!({"port": 80, "httpHeaders": [{"name": "Host", "value": ""}]});
        let url = Url::parse("http://10.42.0.2:80/").unwrap();
        let headers = headers(&url, &serde_json::from_value(get).unwrap()).unwrap();
        assert_eq!(headers[header::HOST], "10.42.0.2:80");
        assert_eq!(headers[header::CONNECTION], "close");
    }
}
