//! Serves the web UI's static files without authentication. Pages that the API server proxies from
//! pods have the same browser origin as the UI, so they are sandboxed (ADR 28).

use crate::connection::body::{Body, empty, full};
use crate::request::context::RequestContext;
use crate::request::negotiate;
use bytes::Bytes;
use caravel_api::{ApiError, ObjectName, ResourceType};
use futures::future::BoxFuture;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use std::io::Read as _;
use std::sync::{Arc, OnceLock};

/// The content security policy of the UI's own files.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";
/// The content security policy of proxied pages. Without `allow-same-origin`, a page gets a unique
/// origin, and shares no storage, window or service worker with the UI.
const SANDBOX: &str = "sandbox allow-scripts allow-forms allow-popups allow-modals allow-downloads";

/// A file below `/ui/`.
#[derive(Debug)]
pub struct File {
    pub name: &'static str,
    pub content_type: &'static str,
    pub gzip: &'static [u8],
    /// The uncompressed content, which is computed for the first client that does not accept gzip.
    pub plain: OnceLock<Bytes>,
}

/// A JSON document that other parts of the server compute for the UI.
#[derive(Clone)]
pub enum Report {
    /// The cluster's servers.
    Servers,
    /// The findings of `caravel doctor`.
    Doctor,
    /// The scheduling of a pod.
    Scheduling(ObjectName),
    /// The history of a HorizontalPodAutoscaler.
    Autoscaler(ObjectName),
    /// The certificates in the TLS Secrets of one namespace, or of all.
    Certificates(Option<String>),
    /// The traffic of a namespace's Services.
    Traffic(String),
    /// The problems of the objects in one namespace, or in all.
    Problems(Option<String>, MayList),
    /// The impact of a failure of the named machine. `None` reports on every machine in turn.
    Failure(Option<String>, MayList),
}

/// Whether the user may list a kind in the request's scope.
pub type MayList = Arc<dyn Fn(&ResourceType) -> bool + Send + Sync>;

/// A callback that computes a report.
pub type Reports =
    Arc<dyn Fn(Report) -> BoxFuture<'static, Result<serde_json::Value, ApiError>> + Send + Sync>;

#[derive(Clone, Default)]
pub struct Ui {
    pub files: &'static [File],
    pub reports: Option<Reports>,
}

impl Ui {
    /// The response for one of the UI's files, or `None` if the request is for anything else.
    pub(crate) fn file(&self, request: &Request<Body>) -> Option<Response<Body>> {
        let below_ui = request.uri().path().strip_prefix("/ui")?;
        if self.files.is_empty() || !matches!(*request.method(), Method::GET | Method::HEAD) {
            return None;
        }
        let name = match below_ui {
            "" => {
                let moved = Response::builder().status(StatusCode::FOUND);
                return moved.header(header::LOCATION, "ui/").body(empty()).ok();
            }
            "/" => "index.html",
            path => path.strip_prefix('/')?,
        };
        let file = self.files.iter().find(|file| file.name == name)?;
        // The last eight bytes of a gzip file are the checksum and the length of its content.
        let tag = format!("W/\"{:x}\"", u64::from_le_bytes(*file.gzip.last_chunk()?));
        let response = Response::builder()
            .header(header::CONTENT_TYPE, file.content_type)
            .header(header::CONTENT_SECURITY_POLICY, POLICY)
            .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
            .header(header::REFERRER_POLICY, "no-referrer")
            .header("cross-origin-opener-policy", "same-origin")
            .header(header::CACHE_CONTROL, "no-cache")
            .header(header::VARY, "Accept-Encoding")
            .header(header::ETAG, &tag);
        let headers = request.headers();
        let cached_tag = headers.get(header::IF_NONE_MATCH);
        let response = if cached_tag.is_some_and(|cached| *cached == *tag) {
            response.status(StatusCode::NOT_MODIFIED).body(empty())
        } else if request.method() == Method::HEAD {
            response.body(empty())
        } else if negotiate::takes_gzip(headers) {
            let response = response.header(header::CONTENT_ENCODING, "gzip");
            response.body(full(Bytes::from_static(file.gzip)))
        } else {
            response.body(full(file.plain.get_or_init(|| gunzip(file.gzip)).clone()))
        };
        response.ok()
    }
}

fn gunzip(gzip: &[u8]) -> Bytes {
    let mut plain = Vec::new();
    if let Err(error) = flate2::read::GzDecoder::new(gzip).read_to_end(&mut plain) {
        tracing::error!(%error, "a file of the web UI is damaged");
    }
    plain.into()
}

/// Sandboxes a response that a browser may show in the UI's origin. Its content may come from a
/// pod, a Service, a node or an extension server, whose scripts must not get the UI's credentials,
/// or those of a `kubectl proxy` in front of this server.
pub(crate) fn sandbox_proxied_page(context: &RequestContext, response: &mut Response<Body>) {
    let is_browser = context.headers.contains_key("sec-fetch-dest")
        || context
            .user_agent()
            .is_some_and(|agent| agent.starts_with("Mozilla/"));
    if !is_browser && context.info.subresource != "proxy" {
        return;
    }
    let headers = response.headers_mut();
    // A browser enforces every policy, so the page's own policy cannot loosen the sandbox.
    headers.append(
        header::CONTENT_SECURITY_POLICY,
        HeaderValue::from_static(SANDBOX),
    );
    headers.remove("service-worker-allowed");
    headers.remove("clear-site-data");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_page_is_sandboxed_behind_kubectl_proxy() {
        let store = caravel_store::Store::memory().await.unwrap();
        let request = Request::get("/api/v1/namespaces/a/services/web/proxy/");
        let request = request.header("x-forwarded-for", "127.0.0.1");
        let mut context = RequestContext::new(&store, &request.body(empty()).unwrap());
        context.user = caravel_auth::UserInfo::new("admin", &["system:masters"]);
        let mut response = Response::new(empty());
        sandbox_proxied_page(&context, &mut response);
        assert_eq!(response.headers()[header::CONTENT_SECURITY_POLICY], SANDBOX);
    }
}
