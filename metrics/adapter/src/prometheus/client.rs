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
        let read = |path: &Path| {
            std::fs::read(path).map_err(|error| PrometheusError::File(path.into(), error))
        };
        // Read the token file only to report at start-up if it is unreadable.
        config.token_file.as_deref().map(read).transpose()?;
        let bundle = config.ca_file.as_deref().map(read).transpose()?;
        Ok(Self {
            config: config.clone(),
            uses_proxy: Proxies::of_process().select(&url).is_some(),
            route: Mutex::default(),
            pools: Mutex::new(Pools::new(bundle.map_or(Roots::System, Roots::Only))?),
        })
    }

    pub(super) async fn post(&self, path: &str, form: &str) -> Result<Response, PrometheusError> {
        let pools = self.pools().await?;
        let token = read(self.config.token_file.as_deref()).await?;
        let url = format!("{}/{path}", self.config.url.trim_end_matches('/'));
        let request = |client: &reqwest::Client| {
            let request = client
                .post(&url)
                .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
            match &token {
                Some(token) => request.bearer_auth(String::from_utf8_lossy(token).trim()),
                None => request,
            }
            .body(form.to_owned())
        };
        let direct = async {
            caravel_http::send(|| request(&pools.direct))
                .await
                .map_err(failed)
        };
        // Clear the stored route while the request is in flight. If the request fails or is
        // cancelled, the route stays unset, and the next request tries both routes.
        let last_route = self.route.lock().take();
        if !self.uses_proxy {
            return direct.await;
        }
        let proxied = async {
            caravel_http::send(|| request(&pools.proxied))
                .await
                .map_err(failed)
        };
        let proxied = async {
            // Prometheus answers an invalid query with 400. Any other error status may come from
            // the proxy itself, so it counts as a failure of this route.
            match proxied.await? {
                response
                    if response.status().is_success()
                        || response.status() == StatusCode::BAD_REQUEST =>
                {
                    Ok(response)
                }
                response => Err(PrometheusError::Refused(format!(
                    "{}, through the proxy",
                    response.status()
                ))),
            }
        };
        let (route, response) = match last_route {
            Some(Route::Direct) => (Route::Direct, direct.await?),
            Some(Route::Proxy) => (Route::Proxy, proxied.await?),
            None => caravel_http::proxy_or_direct(proxied, direct).await?,
        };
        if response.status().is_success() {
            *self.route.lock() = Some(route);
        }
        Ok(response)
    }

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
