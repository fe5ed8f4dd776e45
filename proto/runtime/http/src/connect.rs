//! Opens a connection for callers that speak TLS and HTTP themselves, through the HTTP proxy if
//! one is configured.
//!
//! Webhooks, OIDC providers and Prometheus are often on the local network and missing from
//! `NO_PROXY`. A direct connection is therefore also tried when the proxy fails or is slow. Setting
//! a proxy for image pulls must not stop admission or sign-in.

use std::io;
use std::pin::pin;
use std::time::Duration;

use futures::future::{Either, select};
use http::Uri;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tower::ServiceExt as _;
use url::Url;

use crate::{CONNECT_TIMEOUT, Proxies, Tls, describe};

const PROXY_HEAD_START: Duration = Duration::from_secs(1);

pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    Proxy,
    Direct,
}

/// Connects to `host:port` and runs `handshake`. A route counts as working only once the handshake
/// has succeeded, because a proxy may accept the tunnel and then break or intercept the tunnel.
///
/// # Errors
/// The proxy's failure, if there is a proxy and neither route works.
pub async fn connect<T, F>(
    authority: &str,
    handshake: impl Fn(Box<dyn Stream>) -> F,
) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    let url = Url::parse(&format!("https://{authority}")).map_err(io::Error::other)?;
    let direct = Box::pin(async { handshake(connect_directly(authority).await?).await });
    let Some(proxy) = Proxies::of_process().select(&url) else {
        return direct.await;
    };
    let target: Uri = url.as_str().parse().map_err(io::Error::other)?;
    let proxied = Box::pin(async { handshake(tunnel(proxy, &target).await?).await });
    let (route, stream) = proxy_or_direct(proxied, direct).await?;
    if route == Route::Direct {
        tracing::debug!(authority, "connected without the proxy");
    }
    Ok(stream)
}

/// Returns the result of the route that succeeds first. `direct` starts only when `proxied` has
/// failed, or has run for `PROXY_HEAD_START`.
///
/// # Errors
/// The error of `proxied`, if both fail.
pub async fn proxy_or_direct<T, E>(
    proxied: impl Future<Output = Result<T, E>>,
    direct: impl Future<Output = Result<T, E>>,
) -> Result<(Route, T), E> {
    let mut proxied = pin!(proxied);
    let mut direct = pin!(direct);
    let proxy_result = match tokio::time::timeout(PROXY_HEAD_START, &mut proxied).await {
        Ok(result) => result,
        // The proxy is slow, so both routes now race.
        Err(_elapsed) => match select(&mut proxied, &mut direct).await {
            // The proxy finished first.
            Either::Left((result, _)) => result,
            Either::Right((Ok(value), _)) => return Ok((Route::Direct, value)),
            // The direct route failed first, so the proxy's result is final.
            Either::Right((Err(_), proxied)) => return Ok((Route::Proxy, proxied.await?)),
        },
    };
    match proxy_result {
        Ok(value) => Ok((Route::Proxy, value)),
        // The proxy failed, so start the direct route, or keep waiting for it.
        Err(proxy_error) => match direct.await {
            Ok(value) => Ok((Route::Direct, value)),
            Err(_) => Err(proxy_error),
        },
    }
}

fn connector() -> HttpConnector {
    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
    connector
}

/// A connection to `host:port` that bypasses the proxy.
///
/// # Errors
/// The name does not resolve, or none of its addresses accepts the connection.
pub async fn connect_directly(authority: &str) -> io::Result<Box<dyn Stream>> {
    let target: Uri = format!("https://{authority}")
        .parse()
        .map_err(io::Error::other)?;
    match connector().oneshot(target).await {
        Ok(stream) => Ok(Box::new(stream.into_inner())),
        Err(error) => Err(io::Error::other(format!(
            "dial tcp {authority}: {}",
            describe(&error)
        ))),
    }
}

/// Connects to `target` through `proxy`, with an HTTP `CONNECT` request.
async fn tunnel(proxy: &Url, target: &Uri) -> io::Result<Box<dyn Stream>> {
    let failed = |why: &str| {
        io::Error::other(format!(
            "proxy {}: {why}",
            proxy.host_str().unwrap_or_default()
        ))
    };
    // The matcher is only used to split the proxy's URL into its address and its login.
    let proxy = Matcher::builder()
        .all(proxy.to_string())
        .build_lossy()
        .intercept(target);
    let proxy = proxy.ok_or_else(|| failed("unsupported scheme"))?;
    let tls = Tls::default().config().map_err(io::Error::other)?;
    let mut tunnel = Tunnel::new(
        proxy.uri().clone(),
        HttpsConnector::from((connector(), tls)),
    );
    if let Some(login) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(login.clone());
    }
    match tunnel.oneshot(target.clone()).await {
        Ok(stream) => Ok(Box::new(TokioIo::new(stream))),
        Err(error) => Err(failed(&describe(&error))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    #[tokio::test(start_paused = true)]
    async fn the_proxy_goes_first_and_its_error_is_reported() {
        let after = async |(milliseconds, result): (u64, Result<(), &'static str>)| {
            tokio::time::sleep(Duration::from_millis(milliseconds)).await;
            result
        };
        // Each route has its duration in milliseconds, and its result.
        for (proxied, direct, expected) in [
            ((900, Ok(())), (0, Ok(())), Ok(Route::Proxy)),
            ((0, Err("proxy")), (0, Ok(())), Ok(Route::Direct)),
            ((60_000, Err("proxy")), (5, Ok(())), Ok(Route::Direct)),
            ((2000, Err("proxy")), (5000, Ok(())), Ok(Route::Direct)),
            ((2000, Ok(())), (0, Err("direct")), Ok(Route::Proxy)),
            ((0, Err("proxy")), (0, Err("direct")), Err("proxy")),
        ] {
            let result = proxy_or_direct(after(proxied), after(direct)).await;
            assert_eq!(
                result.map(|(route, ())| route),
                expected,
                "{proxied:?} {direct:?}"
            );
        }
    }

    #[tokio::test]
    async fn a_tunnel_carries_the_proxy_login() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url: Url = format!("http://ann:p%40ss@{}", listener.local_addr().unwrap())
            .parse()
            .unwrap();
        let proxy = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap().into());
            }
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
            (head, stream.read_u8().await.unwrap())
        };
        let client = async {
            let mut stream = tunnel(&url, &"https://hook.test".parse().unwrap())
                .await
                .unwrap();
            stream.write_u8(7).await.unwrap();
        };
        let ((head, byte), ()) = tokio::join!(proxy, client);
        assert!(
            head.starts_with("CONNECT hook.test:443 ") && head.contains("Basic YW5uOnBAc3M="),
            "{head}"
        );
        assert_eq!(byte, 7);
    }
}
