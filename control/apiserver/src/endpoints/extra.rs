//! Extra routes: endpoints that another crate adds to the server, through
//! [`Config::extra_routes`](crate::Config::extra_routes).
//!
//! Their requests pass through the same filters as any other. This module is the whole interface
//! between their handlers and the server.

use crate::authorization;
use crate::connection::body::{Body, BoxError};
use crate::connection::outbox::{LongRunning, Outbox};
use crate::connection::streams::Abort;
use crate::encoding::respond;
use crate::endpoints::verbs::watch::wait_for_watch_end;
use crate::request::context::{RequestContext, Resources};
use crate::request::freshness;
use bytes::Bytes;
use caravel_api::ApiError;
use caravel_auth::{Attributes, UserInfo};
use caravel_store::{Snapshot, Store};
use futures::future::BoxFuture;
use futures::{Stream, StreamExt as _};
use http::{Method, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

pub use crate::connection::holder::Holder;
pub use crate::connection::retry_after::too_many_requests;
pub use crate::outbound::kubelet::send as send_to_node;
pub use crate::request::offload;

/// Selects the requests that an extra route serves.
#[derive(Clone, Copy)]
pub enum Mount {
    /// Reads of this path, which are authorized as a non-resource URL.
    Path(&'static str),
    /// Requests for this path, whose response streams changes of these `Resources`, as watches
    /// would. The limits on watches apply, and the user must be allowed to list and watch each
    /// resource.
    Watch(&'static str, Resources),
    /// Requests for `pods/NAME/log` whose query parameter `report` has this value.
    PodLogReport(&'static str),
}

/// Serves the authorized requests of an extra route.
#[async_trait::async_trait]
pub trait Handler: Send + Sync {
    fn mount(&self) -> Mount;

    async fn serve(&self, request: Request<'_>) -> Result<Response<Body>, ApiError>;
}

/// The extra routes of a server, and the server state that their requests use.
pub(crate) struct Routes {
    handlers: Vec<(Mount, Arc<dyn Handler>)>,
    store: Store,
    /// Accounts for the memory of responses that clients have not read yet.
    outbox: Arc<Outbox>,
    shutting_down: CancellationToken,
}

impl Routes {
    pub(crate) fn new(
        handlers: Vec<Arc<dyn Handler>>,
        store: Store,
        outbox: Arc<Outbox>,
        shutting_down: CancellationToken,
    ) -> Self {
        let mounted = handlers
            .into_iter()
            .map(|handler| (handler.mount(), handler));
        Self {
            handlers: mounted.collect(),
            store,
            outbox,
            shutting_down,
        }
    }

    pub(crate) fn request<'a>(
        &'a self,
        context: &'a RequestContext,
        abort: Option<Abort>,
    ) -> Request<'a> {
        Request {
            routes: self,
            context,
            abort,
        }
    }

    pub(crate) fn at_path(&self, path: &str) -> Option<&dyn Handler> {
        self.handlers.iter().find_map(|(mount, handler)| {
            matches!(mount, Mount::Path(mounted_at) if *mounted_at == path).then_some(&**handler)
        })
    }

    pub(crate) fn watch(&self, path: &str) -> Option<(Resources, &dyn Handler)> {
        self.handlers
            .iter()
            .find_map(|(mount, handler)| match mount {
                Mount::Watch(mounted_at, resources) if *mounted_at == path => {
                    Some((*resources, &**handler))
                }
                _ => None,
            })
    }

    pub(crate) fn pod_log_report(&self, context: &RequestContext) -> Option<&dyn Handler> {
        let report = context.query.text("report")?;
        self.handlers.iter().find_map(|(mount, handler)| {
            matches!(mount, Mount::PodLogReport(served) if *served == report).then_some(&**handler)
        })
    }
}

/// An authorized request for an extra route.
pub struct Request<'a> {
    routes: &'a Routes,
    context: &'a RequestContext,
    abort: Option<Abort>,
}

impl Request<'_> {
    pub fn user(&self) -> &UserInfo {
        &self.context.user
    }

    /// The user, namespace or client address that this request's memory and CPU are charged to.
    pub fn holder(&self) -> Holder {
        self.context.holder()
    }

    pub fn method(&self) -> &Method {
        &self.context.method
    }

    pub fn namespace(&self) -> &str {
        &self.context.info.namespace
    }

    pub fn name(&self) -> &str {
        &self.context.info.name
    }

    /// The value of a query parameter, unless it is empty.
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.context.query.text(name)
    }

    /// Takes the token whose cancellation aborts the response of a [`Mount::Watch`]. A request
    /// without a connection gets a token whose cancellation has no effect.
    pub fn take_abort(&mut self) -> CancellationToken {
        match self.abort.take() {
            Some(Abort(token)) => token,
            None => CancellationToken::new(),
        }
    }

    /// Authorizes the request again, without its object name.
    ///
    /// # Errors
    /// 403 unless the user may send this request for every object name.
    pub fn authorize_for_all_names(&self) -> Result<(), ApiError> {
        let attributes = Attributes {
            name: "",
            ..self.context.info.attributes(self.user())
        };
        authorization::require_allowed(
            &attributes,
            &authorization::decide(&self.routes.store, &attributes),
        )
    }

    /// Checks that the server has memory for another response.
    ///
    /// # Errors
    /// 429 while the responses that clients have not read yet take too much memory.
    pub fn check_response_memory(&self) -> Result<(), ApiError> {
        self.routes.outbox.check_capacity()
    }

    /// A snapshot with every write that any server has acknowledged.
    ///
    /// # Errors
    /// 503 while there is no leader.
    pub async fn current_snapshot(&self) -> Result<Snapshot, ApiError> {
        freshness::current(&self.routes.store).await
    }

    /// Completes after `lifetime`, or when the server shuts down or loses its quorum.
    pub fn expiry(&self, lifetime: Duration) -> BoxFuture<'static, ()> {
        wait_for_watch_end(&self.routes.store, &self.routes.shutting_down, lifetime)
    }
}

pub fn json_response(json: Bytes) -> Response<Body> {
    respond::plain(StatusCode::OK, "application/json", json)
}

/// A streaming response that is treated like a watch: it stays open as long as its client keeps
/// reading.
pub fn stream_response(
    content_type: &'static str,
    chunks: impl Stream<Item = Bytes> + Send + 'static,
) -> Response<Body> {
    let frames = chunks.map(|bytes| Ok::<_, BoxError>(Frame::data(bytes)));
    let body = StreamBody::new(frames).boxed_unsync();
    let mut response = respond::stream(StatusCode::OK, content_type, body);
    response.extensions_mut().insert(LongRunning::Watch);
    response
}
