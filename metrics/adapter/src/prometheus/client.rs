//! Sends form-encoded `POST` requests to Prometheus. The CA and token files are read for each
//! request, so they can be replaced while the server runs.
//!
//! If an HTTP proxy is configured for Prometheus' URL, the first request tries both the proxy and a
//! direct connection. Later requests use the *route* (proxy or direct) that worked, until a request
//! fails.

use std::path::Path;

use caravel_http::{Proxies, Roots, Route, Tls, describe};
use http::{StatusCode, header};
use parking_lot::Mutex;
use reqwest::{Response, Url, redirect};

use super::{PrometheusConfig, PrometheusError};

pub(super) struct Client {
    config: PrometheusConfig,
    uses_proxy: bool,
    /// The route of the last request, or `None` if that request did not succeed.
    route: Mutex<Option<Route>>,
    pools: Mutex<Pools>,
}

/// The HTTP clients for the two routes, and the CAs that they trust.
#[derive(Clone)]
struct Pools {
    roots: Roots,
    proxied: reqwest::Client,
    direct: reqwest::Client,
}

impl Pools {
    fn new(roots: Roots) -> Result<Self, PrometheusError> {
        let tls = Tls {
            roots,
            ..Tls::default()
        };
        let builder =
            || caravel_http::client(&tls).map(|builder| builder.redirect(redirect::Policy::none()));
        Ok(Self {
            proxied: builder()?.build().map_err(failed)?,
            direct: builder()?.no_proxy().build().map_err(failed)?,
            roots: tls.roots,
        })
    }
}

impl Client {
    pub(super) fn new(config: &PrometheusConfig) -> Result<Self, PrometheusError> {
        let url = Url::parse(&config.url).ok();
        let url =
            url.filter(|url| matches!(url.scheme(), "http" | "https") && url.query().is_none());
        let url = url.ok_or_else(|| PrometheusError::Url(config.url.clone()))?;
        let read_blocking = |path: &Path| {
            std::fs::read(path).map_err(|error| PrometheusError::File(path.into(), error))
        };
        // Read the token file only to report at start-up if it is unreadable.
        if let Some(token_file) = config.token_file.as_deref() {
            read_blocking(token_file)?;
        }
        let bundle = config.ca_file.as_deref().map(read_blocking).transpose()?;
        Ok(Self {
            config: config.clone(),
            uses_proxy: Proxies::of_process().select(&url).is_some(),
            route: Mutex::default(),
            pools: Mutex::new(Pools::new(bundle.map_or(Roots::System, Roots::Only))?),
        })
    }

    /// Sends one request, over the route of the last request if that one succeeded.
    pub(super) async fn post(&self, path: &str, form: &str) -> Result<Response, PrometheusError> {
        let pools = self.pools().await?;
        let token = read(self.config.token_file.as_deref()).await?;
        let url = format!("{}/{path}", self.config.url.trim_end_matches('/'));
        let request = |client: &reqwest::Client| {
            let mut builder = client
                .post(&url)
                .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
            if let Some(token) = &token {
                builder = builder.bearer_auth(String::from_utf8_lossy(token).trim());
            }
            builder.body(form.to_owned())
        };
        // The futures `send_direct` and `send_proxied` do nothing until they are awaited.
        let send_direct = async {
            caravel_http::send(|| request(&pools.direct))
                .await
                .map_err(failed)
        };
        // Clear the stored route while the request is in flight. If the request fails or is
        // cancelled, the route stays unset, and the next request tries both routes.
        let last_route = self.route.lock().take();
        if !self.uses_proxy {
            return send_direct.await;
        }
        let send_proxied = async {
            let sent = caravel_http::send(|| request(&pools.proxied)).await;
            sent.map_err(failed).and_then(reject_proxy_error)
        };
        let (route, response) = match last_route {
            Some(Route::Direct) => (Route::Direct, send_direct.await?),
            Some(Route::Proxy) => (Route::Proxy, send_proxied.await?),
            None => caravel_http::proxy_or_direct(send_proxied, send_direct).await?,
        };
        if response.status().is_success() {
            *self.route.lock() = Some(route);
        }
        Ok(response)
    }

    /// Returns the HTTP clients, after rebuilding them if the CA file has changed.
    async fn pools(&self) -> Result<Pools, PrometheusError> {
        let roots = read(self.config.ca_file.as_deref())
            .await?
            .map_or(Roots::System, Roots::Only);
        let mut pools = self.pools.lock();
        if pools.roots != roots {
            *pools = Pools::new(roots)?;
        }
        Ok(pools.clone())
    }
}

/// Fails if the response has an error status that may come from the proxy itself. That is any but
/// 400, with which Prometheus answers an invalid query.
fn reject_proxy_error(response: Response) -> Result<Response, PrometheusError> {
    let status = response.status();
    if status.is_success() || status == StatusCode::BAD_REQUEST {
        return Ok(response);
    }
    Err(PrometheusError::Refused(format!(
        "{status}, through the proxy"
    )))
}

async fn read(path: Option<&Path>) -> Result<Option<Vec<u8>>, PrometheusError> {
    let Some(path) = path else {
        return Ok(None);
    };
    let content = tokio::fs::read(path).await;
    content
        .map(Some)
        .map_err(|error| PrometheusError::File(path.into(), error))
}

fn failed(error: reqwest::Error) -> PrometheusError {
    PrometheusError::Request(describe(&error.without_url()))
}
