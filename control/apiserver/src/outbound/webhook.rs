//! Posts a review to an admission or conversion webhook, with a deadline and a limit on the
//! response's size.

use super::backend::{Backend, Location, Unavailable};
use super::tls::Tls;
use crate::connection::body::{Body, full};
use crate::outbound::Outbound;
use bytes::Bytes;
use caravel_api::ObjectName;
use caravel_registry::admissionregistration::client_config::REVIEW_VERSIONS;
use http::{Request, header};
use http_body::Body as _;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use k8s_openapi::api::admissionregistration::v1::WebhookClientConfig;
use std::time::Duration;

/// The buckets of the histograms of webhook calls, in seconds.
pub(crate) const DURATION_BUCKETS: &[f64] = &[0.005, 0.025, 0.1, 0.5, 1.0, 2.5, 10.0, 25.0];

pub(crate) struct Client {
    pub backend: Backend,
    /// `host:port`
    authority: String,
    path: String,
}

/// Returns the first review version in a webhook's `accepted` list that this server supports.
pub(crate) fn review_version(accepted: &[String]) -> &str {
    let mut accepted = accepted.iter().map(String::as_str);
    accepted
        .find(|version| REVIEW_VERSIONS.contains(version))
        .unwrap_or("v1")
}

impl Client {
    pub(crate) fn new(config: &WebhookClientConfig) -> Result<Self, String> {
        let (location, server_name, authority, path) = match &config.service {
            Some(service) => {
                let (host, port) = (
                    format!("{}.{}.svc", service.name, service.namespace),
                    service.port.unwrap_or(443),
                );
                let location = Location::Service(
                    ObjectName::new(service.namespace.clone(), service.name.clone()),
                    port,
                );
                let authority = format!("{host}:{port}");
                (
                    location,
                    host,
                    authority,
                    service.path.clone().unwrap_or_default(),
                )
            }
            None => {
                let url = url::Url::parse(config.url.as_deref().unwrap_or_default());
                let url = url.map_err(|error| format!("invalid URL: {error}"))?;
                let host = url.host_str().unwrap_or_default();
                let authority = format!("{host}:{}", url.port().unwrap_or(443));
                // An IPv6 address loses its brackets.
                let server_name = host.trim_matches(['[', ']']).to_owned();
                (
                    Location::Host(authority.clone()),
                    server_name,
                    authority,
                    url.path().to_owned(),
                )
            }
        };
        let tls = Tls {
            server_name,
            ca_bundle: config
                .ca_bundle
                .clone()
                .map(|bundle| bundle.0)
                .filter(|pem| !pem.is_empty()),
            skip_verify: false,
            front_proxy: false,
        };
        Ok(Self {
            backend: Backend { location, tls },
            authority,
            path: if path.is_empty() {
                "/".to_owned()
            } else {
                path
            },
        })
    }

    /// Posts the review, and returns the body of a successful response of at most `limit` bytes.
    /// Redirects are not followed.
    pub(crate) async fn post(
        &self,
        outbound: &Outbound,
        review: Bytes,
        timeout_seconds: u64,
        limit: usize,
    ) -> Result<Bytes, String> {
        let target = format!("{}?timeout={timeout_seconds}s", self.path);
        let exchange = Box::pin(self.exchange(outbound, &target, review, limit));
        let result = tokio::time::timeout(Duration::from_secs(timeout_seconds), exchange).await;
        result
            .unwrap_or_else(|_| Err("context deadline exceeded".to_owned()))
            .map_err(|why| format!("Post \"https://{}{target}\": {why}", self.authority))
    }

    /// Returns the message for an unavailable backend. The backend words its errors for
    /// APIServices, but upstream reports missing endpoints differently for webhooks.
    pub(crate) fn explain(&self, (reason, why): Unavailable) -> String {
        match &self.backend.location {
            Location::Service(service, _) if reason == "MissingEndpoints" => {
                format!("no endpoints available for service {:?}", service.name)
            }
            _ => why,
        }
    }

    async fn exchange(
        &self,
        outbound: &Outbound,
        target: &str,
        review: Bytes,
        limit: usize,
    ) -> Result<Bytes, String> {
        let request = Request::post(target)
            .header(header::HOST, &self.authority)
            .header(header::CONTENT_TYPE, "application/json")
            .header(header::ACCEPT, "application/json, */*")
            .header(header::USER_AGENT, "kube-apiserver-admission")
            .body(full(review.clone()))
            .map_err(|error| error.to_string())?;
        // The copy of the body lets the backend retry if a pooled connection was closed.
        let response = self.backend.send(outbound, request, Some(review)).await;
        let (head, body) = response.map_err(|error| self.explain(error))?.into_parts();
        let too_large = || format!("the response is larger than {limit} bytes");
        if body.size_hint().lower() > limit as u64 {
            return Err(too_large());
        }
        let body: Body = Limited::new(body, limit).boxed_unsync();
        let body = match body.collect().await {
            Ok(body) => body.to_bytes(),
            Err(error) if error.is::<LengthLimitError>() => return Err(too_large()),
            Err(error) => return Err(format!("reading the response: {error}")),
        };
        if head.status.is_success() {
            return Ok(body);
        }
        let start = String::from_utf8_lossy(&body[..body.len().min(256)]);
        Err(format!(
            "the webhook responded with {}: {:?}",
            head.status,
            start.trim()
        ))
    }
}
