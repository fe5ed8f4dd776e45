//! The context of one request: its user, attributes and audit annotations.

use crate::connection::body::{self, Body};
use crate::connection::holder::Holder;
use crate::connection::peer::Peer;
use crate::connection::streams::Revocable;
use crate::request::info::RequestInfo;
use crate::request::negotiate::Accepted;
use crate::request::query::Query;
use caravel_auth::UserInfo;
use caravel_store::{Epoch, Store};
use http::{HeaderMap, HeaderValue, Request, Response, header};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::OnceLock;

/// Limits on what webhooks and policies add to one request.
const MAX_ANNOTATIONS: usize = 128;
const MAX_ANNOTATION_CHARS: usize = 10 * 1024;
const MAX_WARNINGS: usize = 32;
const MAX_WARNING_CHARS: usize = 1024;

/// The annotations and warnings that admission adds to a request's audit record and to its response, even if the request is
/// denied.
#[derive(Default)]
pub(crate) struct Annotations {
    pub audit: Mutex<BTreeMap<String, String>>,
    pub warnings: Mutex<Vec<String>>,
}

impl Annotations {
    /// Adds an audit annotation. It is dropped if its key is not a qualified name.
    pub(crate) fn audit(&self, key: String, value: &str) {
        let mut audit = self.audit.lock();
        if audit.len() < MAX_ANNOTATIONS && caravel_api::names::qualified_name(&key).is_empty() {
            audit.insert(key, value.chars().take(MAX_ANNOTATION_CHARS).collect());
        }
    }

    pub(crate) fn warn(&self, text: &str) {
        let text: String = text.chars().take(MAX_WARNING_CHARS).collect();
        let mut warnings = self.warnings.lock();
        if !text.is_empty() && warnings.len() < MAX_WARNINGS && !warnings.contains(&text) {
            warnings.push(text);
        }
    }
}

/// An `http` extension that marks a request as translated from a gRPC call. The memory of such a
/// request's body has already been accounted for.
#[derive(Clone, Copy)]
pub(crate) struct FromGrpc;

/// An `http` extension that asks for a list response to be encoded directly as the gRPC message
/// `ListObjectsResponse`.
#[derive(Clone, Copy)]
pub(crate) struct AsListMessage;

/// Resources, each as its API group and its plural name.
pub type Resources = &'static [(&'static str, &'static str)];

/// The state of one request, which the filters fill in and the handlers read.
pub(crate) struct RequestContext {
    pub method: http::Method,
    pub info: RequestInfo,
    pub query: Query,
    pub headers: HeaderMap,
    pub user: UserInfo,
    /// Set if the request has a node's credentials. While this handle exists, revoking those
    /// credentials aborts the request, so a response body or a tunnel must keep a clone of the
    /// handle.
    pub revocable: Option<Revocable>,
    pub address: Option<IpAddr>,
    pub is_from_grpc: bool,
    pub wants_list_message: bool,
    /// Whether the audit log keeps the response's body.
    pub is_response_audited: bool,
    /// Set if the endpoint replaces separate watches of several resources with one stream. The
    /// user must be allowed to list and watch each of these resources.
    pub multiplexed_watches: Option<Resources>,
    /// The leader's term, if the request comes from one of its controllers or its scheduler. The
    /// request's writes are refused once another server has become the leader.
    pub epoch: Option<Epoch>,
    /// The response format that was chosen from the `Accept` header.
    pub accepted: Accepted,
    pub audit_id: HeaderValue,
    /// The name of the object that this request created. The server may have generated the name.
    pub created: OnceLock<String>,
    /// Set if this request is the dry run of creating an APIService, and a real create would
    /// replace the built-in APIService of that name.
    pub would_replace_built_in: OnceLock<()>,
    pub annotations: Annotations,
}

impl RequestContext {
    pub(crate) fn new(store: &Store, request: &Request<Body>) -> Self {
        let query = Query::parse(request.uri().query());
        let catalog = store.snapshot().catalog();
        let path = request.uri().path();
        let info = RequestInfo::parse(request.method(), path, &query, &catalog);
        let id =
            given_id(request.headers()).map_or_else(caravel_api::generate::uuid, str::to_owned);
        let peer = request.extensions().get::<Peer>();
        Self {
            address: peer
                .and_then(|peer| peer.address)
                .map(|address| address.ip()),
            is_from_grpc: request.extensions().get::<FromGrpc>().is_some(),
            wants_list_message: request.extensions().get::<AsListMessage>().is_some(),
            is_response_audited: false,
            method: request.method().clone(),
            accepted: Accepted::default(),
            headers: request.headers().clone(),
            user: UserInfo::anonymous(),
            revocable: None,
            multiplexed_watches: None,
            epoch: None,
            audit_id: HeaderValue::from_str(&id).unwrap_or(HeaderValue::from_static("")),
            info,
            query,
            created: OnceLock::new(),
            would_replace_built_in: OnceLock::new(),
            annotations: Annotations::default(),
        }
    }

    /// Moves the `revocable` handle into the response's body, so that the request can still be
    /// aborted while the body is sent.
    pub(crate) fn keep_revocable(&mut self, response: Response<Body>) -> Response<Body> {
        match self.revocable.take() {
            Some(revocable) => response.map(|sent| body::with_guard(sent, revocable)),
            None => response,
        }
    }

    /// The user, namespace or address that the request's use of shared resources is charged to.
    pub(crate) fn holder(&self) -> Holder {
        Holder::of(&self.user, self.address)
    }

    /// Whether the request is exempt from the request timeout, as watches, logs and upgraded connections are.
    pub(crate) fn is_long_running(&self) -> bool {
        self.info.verb == "watch"
            || matches!(
                self.info.subresource.as_str(),
                "exec" | "attach" | "portforward" | "proxy"
            )
            || self.info.subresource == "log"
            || self.info.path == caravel_tunnel::protocol::PATH
            || self.multiplexed_watches.is_some()
    }

    /// Whether the body is a server-side apply.
    pub(crate) fn is_apply(&self) -> bool {
        let content_type = self.headers.get(header::CONTENT_TYPE);
        content_type.is_some_and(|content_type| {
            content_type
                .as_bytes()
                .starts_with(b"application/apply-patch")
        })
    }

    pub(crate) fn user_agent(&self) -> Option<&str> {
        self.headers
            .get(header::USER_AGENT)
            .and_then(|value| value.to_str().ok())
    }
}

/// The `Audit-Id` that a proxy in front of the server gave the request, if any.
fn given_id(headers: &HeaderMap) -> Option<&str> {
    let id = headers.get("audit-id")?.to_str().ok()?;
    (!id.is_empty() && id.len() <= 64).then_some(id)
}
