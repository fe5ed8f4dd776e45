//! The API verbs for callers in this process: controllers, the scheduler and start-up.
//!
//! Writes run the same stages as over HTTP (defaults, admission, validation, managed fields), but
//! need no socket or request body. They are not authorized, because any code that holds an
//! [`Internal`] is trusted. The methods that take a URL path, such as `read`, are different: their
//! requests pass through the HTTP filter chain, and are authorized.
//!
//! A write first reserves the memory for decoding the stored object. The write runs in an
//! `offload::scope`, so that costly work can move off the async worker threads.

mod garbage;
mod namespace_deletion;
mod node_requests;
mod node_shares;
mod node_volumes;
mod owners;
mod resources;

use crate::connection::body::{Body, empty, full};

use crate::endpoints::subresource;
use crate::endpoints::verbs::patch::{Patch, PatchType};
use crate::filters::stack::Stack;
use crate::forwarding::aggregation::Aggregator;
use crate::outbound::nodes::Nodes;
use crate::request::offload;
use crate::write::in_process::{InProcess, Writing, default_manager, target};
use crate::write::input::Input;
use crate::write::{self, Current, DeleteOptions, Origin, Pipeline, Target, Written};
use bytes::Bytes;
use caravel_api::{ApiError, ObjectMetaExt, ResourceTypeRef};
use caravel_auth::UserInfo;
use caravel_store::Epoch;
use futures::future::BoxFuture;
use http::{Method, Request, header};
use http_body_util::{BodyExt, Limited};
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Status;
use serde_json::{Value, json};
use std::sync::Arc;

/// The maximum size of a response. A limit is needed because the response may come from an
/// extension API server.
const MAX_RESPONSE_BYTES: usize = 256 << 20;
/// Tells `reserve` that a write decodes only the stored object, and no request body.
const NO_BODY_BYTES: usize = 0;

/// The parts of the server that every [`Internal`] client uses.
pub(crate) struct Loopback {
    pub pipeline: Arc<Pipeline>,
    pub stack: Arc<Stack>,
    pub nodes: Nodes,
    pub aggregator: Arc<Aggregator>,
}

/// An in-process API client that acts as one user.
#[derive(Clone)]
pub struct Internal {
    loopback: Arc<Loopback>,
    user: UserInfo,
    /// The leader's term, for a client that runs only on the leader. Such a client's writes are
    /// refused once another server has become the leader.
    epoch: Option<Epoch>,
    manager: String,
}

impl Internal {
    pub(crate) fn new(loopback: Arc<Loopback>, user: UserInfo, epoch: Option<Epoch>) -> Self {
        Self {
            loopback,
            manager: default_manager(&user).to_owned(),
            user,
            epoch,
        }
    }

    /// Sets the field manager that is recorded in managedFields.
    #[must_use]
    pub fn manager(mut self, manager: &str) -> Self {
        manager.clone_into(&mut self.manager);
        self
    }

    fn writes(&self) -> InProcess<'_> {
        InProcess {
            pipeline: &self.loopback.pipeline,
            user: &self.user,
            epoch: self.epoch,
            manager: &self.manager,
        }
    }

    pub(crate) fn has_lost_leadership(&self) -> bool {
        self.epoch
            .is_some_and(|epoch| !self.loopback.pipeline.store.is_leader_with_quorum(epoch))
    }

    /// Sends a GET for `uri` (path and query), authorized as this user, and returns the JSON.
    /// Use this for resources that are not in the store, such as
    /// `/apis/metrics.k8s.io/v1beta1/nodes`.
    ///
    /// # Errors
    /// The Status that the same request would get over HTTP.
    pub async fn read(&self, uri: &str) -> Result<Bytes, ApiError> {
        self.send(Method::GET, uri, empty()).await
    }

    /// Sends a PUT to `uri`, like [`read`](Self::read). Use this for subresources that any kind
    /// may have, such as `scale`.
    ///
    /// # Errors
    /// As [`read`](Self::read); 503 once this server is no longer the leader.
    pub async fn put(&self, uri: &str, object: &Value) -> Result<Bytes, ApiError> {
        self.send(Method::PUT, uri, full(object.to_string())).await
    }

    /// Sends a DELETE to `uri`, and ignores 404.
    pub(crate) async fn remove(&self, uri: &str, preconditions: Value) -> Result<(), ApiError> {
        let options = json!({"apiVersion": "v1", "kind": "DeleteOptions", "propagationPolicy": "Background", "preconditions": preconditions});
        ignore_not_found(
            self.send(Method::DELETE, uri, full(options.to_string()))
                .await,
        )
    }

    /// Sends a JSON merge patch to `uri`, and ignores 404.
    pub(crate) async fn merge_at(&self, uri: &str, patch: &Value) -> Result<(), ApiError> {
        ignore_not_found(self.send(Method::PATCH, uri, full(patch.to_string())).await)
    }

    fn send<'a>(
        &'a self,
        method: Method,
        uri: &'a str,
        body: Body,
    ) -> BoxFuture<'a, Result<Bytes, ApiError>> {
        Box::pin(self.request(method, uri, body))
    }

    async fn request(&self, method: Method, uri: &str, body: Body) -> Result<Bytes, ApiError> {
        let content_type = match method {
            Method::PATCH => "application/merge-patch+json",
            _ => "application/json",
        };
        let mut request = Request::builder()
            .method(method)
            .uri(uri)
            .header(header::ACCEPT, "application/json")
            .header(header::CONTENT_TYPE, content_type)
            .header(header::USER_AGENT, self.manager.as_str())
            .extension(self.user.clone())
            .body(body)
            .map_err(ApiError::internal)?;
        if let Some(epoch) = self.epoch {
            request.extensions_mut().insert(epoch);
        }
        let response = self.loopback.stack.handle(request).await;
        let code = response.status();
        let body: Body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).boxed_unsync();
        let body = body.collect().await;
        let body = body.map_err(ApiError::internal)?.to_bytes();
        if code.is_success() {
            return Ok(body);
        }
        Err(error_from_response(code.as_u16(), &body))
    }

    /// Creates an object; `generateName` works.
    ///
    /// # Errors
    /// Whatever the same request over HTTP would be refused with.
    pub fn create(
        &self,
        resource_type: impl Into<ResourceTypeRef>,
        namespace: &str,
        object: impl Into<Input>,
    ) -> Writing<'_> {
        self.writes().create(
            target(resource_type.into(), namespace, "", ""),
            object.into(),
        )
    }

    /// Replaces an object. Its resourceVersion, if it has one, is a precondition.
    ///
    /// # Errors
    /// As [`create`](Self::create); 409 on a stale revision.
    pub fn update(
        &self,
        resource_type: impl Into<ResourceTypeRef>,
        namespace: &str,
        object: impl Into<Input>,
    ) -> Writing<'_> {
        self.writes().replace(
            target(resource_type.into(), namespace, "", ""),
            object.into(),
        )
    }

    /// Replaces an object's status.
    ///
    /// # Errors
    /// As [`update`](Self::update).
    pub fn update_status(
        &self,
        resource_type: impl Into<ResourceTypeRef>,
        namespace: &str,
        object: impl Into<Input>,
    ) -> Writing<'_> {
        self.writes().replace(
            target(resource_type.into(), namespace, "", "status"),
            object.into(),
        )
    }

    /// As [`update`](Self::update), but the volume's path and node affinity may change. No external
    /// client can change those fields (ADR 92). `Origin::Server` skips the validation that forbids
    /// it.
    pub fn replace_volume<'a>(&'a self, volume: &'a PersistentVolume) -> Writing<'a> {
        let resource_type = <PersistentVolume as caravel_api::Kind>::resource_type();
        let target = target(resource_type.into(), "", volume.metadata.name(), "");
        Box::pin(offload::scope(async move {
            let _reservation = self.writes().reserve(&target, NO_BODY_BYTES).await;
            let edit = |_: &Current<'_>| {
                let object = caravel_codec::to_value(volume);
                let object = target.resource().from_value(object);
                object.map_err(|error| ApiError::bad_request(error.to_string()))
            };
            self.writes()
                .writer()
                .update(write::Request::update(&target), Origin::Server, edit)
                .await
        }))
    }

    /// Applies a JSON merge patch to an object (`subresource` empty) or its status.
    ///
    /// # Errors
    /// As [`update`](Self::update).
    pub async fn merge(
        &self,
        resource_type: impl Into<ResourceTypeRef>,
        namespace: &str,
        name: &str,
        subresource: &str,
        patch: &Value,
    ) -> Result<Written, ApiError> {
        let subresource = if subresource == "status" {
            "status"
        } else {
            ""
        };
        let patch = Patch::parse(PatchType::Merge, patch.to_string().into())?;
        self.patch(
            target(resource_type.into(), namespace, name, subresource),
            patch,
        )
        .await
    }

    fn patch(&self, target: Target, patch: Patch) -> Writing<'_> {
        Box::pin(offload::scope(async move {
            let edit = |current: &Current<'_>| {
                let ty = caravel_registry::types(&target.resource_type);
                let patched = patch.apply(current.old.to_value(), ty)?;
                target
                    .resource()
                    .from_value(patched)
                    .map_err(|error| ApiError::bad_request(error.to_string()))
            };
            let _reservation = self.writes().reserve(&target, NO_BODY_BYTES).await;
            let request = write::Request::update(&target).with_managed_fields();
            self.writes()
                .writer()
                .update(request, Origin::Patch, edit)
                .await
        }))
    }

    /// Deletes an object, or marks it for deletion if it has finalizers or a grace period.
    ///
    /// # Errors
    /// 404, or 409 where a precondition does not hold.
    pub async fn delete(
        &self,
        resource_type: impl Into<ResourceTypeRef>,
        namespace: &str,
        name: &str,
        options: &DeleteOptions,
    ) -> Result<Written, ApiError> {
        self.writes()
            .delete(target(resource_type.into(), namespace, name, ""), options)
            .await
    }

    /// Binds a pod to a node. `uid`, if given, is a precondition.
    ///
    /// # Errors
    /// 409 if the pod is already bound or is terminating.
    pub fn bind(&self, namespace: &str, pod: &str, uid: Option<&str>, node: &str) -> Writing<'_> {
        let target = target(subresource::pods().into(), namespace, pod, "binding");
        let mut binding = subresource::binding_to(node, uid);
        binding.metadata.name = Some(pod.to_owned());
        binding.metadata.namespace = Some(namespace.to_owned());
        Box::pin(offload::scope(async move {
            let _reservation = self.writes().reserve(&target, NO_BODY_BYTES).await;
            subresource::bind(&self.writes().writer(), &target, &binding).await
        }))
    }

    /// Replaces a namespace's `spec.finalizers`.
    ///
    /// # Errors
    /// 404, 409.
    pub fn finalize<'a>(&'a self, namespace: &'a Namespace) -> Writing<'a> {
        let name = namespace.metadata.name();
        let target = target(
            <Namespace as caravel_api::Kind>::resource_type().into(),
            "",
            name,
            "finalize",
        );
        Box::pin(async move {
            subresource::finalize_to(&self.writes().writer(), &target, namespace).await
        })
    }
}

fn ignore_not_found(result: Result<Bytes, ApiError>) -> Result<(), ApiError> {
    match result {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}

/// Rebuilds the error from the status code and the body of a failed response. An aggregated API
/// server may send a body that is not a Status. The status code must still be kept, because callers
/// take a 404 to mean that there are no objects.
fn error_from_response(code: u16, body: &[u8]) -> ApiError {
    let status = match serde_json::from_slice::<Status>(body) {
        Ok(status) => status,
        Err(_) if code == 404 => return ApiError::no_such_resource(),
        Err(_) => Status {
            message: Some(format!("the server responded with status {code}")),
            ..Status::default()
        },
    };
    let reason = match code {
        400 => "BadRequest",
        401 => "Unauthorized",
        403 => "Forbidden",
        404 => "NotFound",
        405 => "MethodNotAllowed",
        409 => "Conflict",
        429 => "TooManyRequests",
        503 => "ServiceUnavailable",
        504 => "Timeout",
        _ => "InternalError",
    };
    let mut error = ApiError::new(code, reason, status.message.unwrap_or_default());
    error.details = status.details.map(Box::new);
    error
}

#[cfg(test)]
mod tests {
    use super::error_from_response;

    #[test]
    fn an_error_in_plain_text_keeps_its_code() {
        for code in [403, 404, 500, 503] {
            let error = error_from_response(code, b"plain text");
            assert_eq!(error.code, code);
            assert_eq!(error.is_no_such_resource(), code == 404);
        }
    }
}
