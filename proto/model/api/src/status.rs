//! API errors: the code, reason and message of a `metav1.Status`, in upstream's wording.
//!
//! Follows `k8s.io/apimachinery/pkg/api/errors`. Clients act on the code and the reason, and people
//! read the message.

pub mod field;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{
    ListMeta, Status, StatusCause, StatusDetails,
};

use crate::kinds::ResourceType;
use field::FieldErrors;

/// A failed request, before it is encoded as a Status.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    pub code: u16,
    pub reason: &'static str,
    pub message: String,
    pub details: Option<Box<StatusDetails>>,
    /// For an expired continue token, a new token that resumes the list at the current revision.
    /// The pages are then no longer from one consistent snapshot.
    pub continue_at: Option<String>,
}

impl ApiError {
    pub fn new(code: u16, reason: &'static str, message: impl Into<String>) -> Self {
        ApiError {
            code,
            reason,
            message: message.into(),
            details: None,
            continue_at: None,
        }
    }

    /// As upstream, most errors pass the resource's plural as `kind`, such as `pods`.
    fn with_object(mut self, group: &str, kind: &str, name: &str) -> Self {
        let details = self.details.get_or_insert_default();
        details.group = non_empty(group);
        details.kind = non_empty(kind);
        details.name = non_empty(name);
        self
    }

    /// Zero seconds means that there is no `Retry-After`.
    fn with_retry_after(mut self, seconds: i32) -> Self {
        let details = self.details.get_or_insert_default();
        details.retry_after_seconds = (seconds > 0).then_some(seconds);
        self
    }

    fn with_cause(mut self, reason: &str, message: impl Into<String>, field: &str) -> Self {
        let cause = StatusCause {
            reason: non_empty(reason),
            message: Some(message.into()),
            field: non_empty(field),
        };
        self.details
            .get_or_insert_default()
            .causes
            .get_or_insert_default()
            .push(cause);
        self
    }

    pub fn not_found(resource_type: &ResourceType, name: &str) -> Self {
        Self::not_found_in(&resource_type.group, &resource_type.plural, name)
    }

    /// Like [`ApiError::not_found`], for callers without a [`ResourceType`].
    pub fn not_found_in(group: &str, plural: &str, name: &str) -> Self {
        Self::new(
            404,
            "NotFound",
            format!("{} {name:?} not found", qualified(group, plural)),
        )
        .with_object(group, plural, name)
    }

    /// The 404 for an unknown path or resource type, as opposed to a missing object.
    pub fn no_such_resource() -> Self {
        Self::new(
            404,
            "NotFound",
            "the server could not find the requested resource",
        )
    }

    /// Whether this is the error of [`no_such_resource`](Self::no_such_resource).
    pub fn is_no_such_resource(&self) -> bool {
        self.code == 404 && self.details.is_none()
    }

    pub fn already_exists(resource_type: &ResourceType, name: &str) -> Self {
        Self::new(
            409,
            "AlreadyExists",
            format!("{} {name:?} already exists", resource_type.group_resource()),
        )
        .with_object(&resource_type.group, &resource_type.plural, name)
    }

    pub fn conflict(resource_type: &ResourceType, name: &str, why: impl std::fmt::Display) -> Self {
        Self::new(
            409,
            "Conflict",
            format!(
                "Operation cannot be fulfilled on {} {name:?}: {why}",
                resource_type.group_resource()
            ),
        )
        .with_object(&resource_type.group, &resource_type.plural, name)
    }

    /// The conflict of a write whose resourceVersion is no longer the newest.
    pub fn stale(resource_type: &ResourceType, name: &str) -> Self {
        Self::conflict(
            resource_type,
            name,
            "the object has been modified; please apply your changes to the latest version and try again",
        )
    }

    /// Conflicts of a server-side apply; `causes` are (message, field).
    pub fn apply_conflict(
        message: impl Into<String>,
        causes: impl IntoIterator<Item = (String, String)>,
    ) -> Self {
        let mut error = Self::new(409, "Conflict", message);
        for (cause_message, field) in causes {
            error = error.with_cause("FieldManagerConflict", cause_message, &field);
        }
        error
    }

    pub fn invalid(resource_type: &ResourceType, name: &str, errors: &FieldErrors) -> Self {
        Self::invalid_kind(&resource_type.group, &resource_type.kind, name, errors)
    }

    /// Like [`ApiError::invalid`], for callers without a [`ResourceType`].
    pub fn invalid_kind(group: &str, kind: &str, name: &str, errors: &FieldErrors) -> Self {
        let message = format!(
            "{} {name:?} is invalid: {}",
            qualified(group, kind),
            errors.message()
        );
        let mut invalid = Self::new(422, "Invalid", message).with_object(group, kind, name);
        for field_error in errors.iter() {
            let reason = field_error.kind.cause();
            invalid = invalid.with_cause(reason, field_error.body(), &field_error.path);
        }
        invalid
    }

    /// An admission denial: `pods "x" is forbidden: <why>`.
    pub fn forbidden_because(
        group: &str,
        resource: &str,
        name: &str,
        why: impl std::fmt::Display,
    ) -> Self {
        let resource_text = qualified(group, resource);
        let message = if resource.is_empty() {
            format!("forbidden: {why}")
        } else if name.is_empty() {
            format!("{resource_text} is forbidden: {why}")
        } else {
            format!("{resource_text} {name:?} is forbidden: {why}")
        };
        Self::new(403, "Forbidden", message).with_object(group, resource, name)
    }

    /// An authorization denial. `resource` may include a subresource (`pods/log`). An empty
    /// `namespace` means the cluster scope.
    pub fn forbidden(
        user: &str,
        verb: &str,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
        why: &str,
    ) -> Self {
        let scope = if namespace.is_empty() {
            "at the cluster scope".to_owned()
        } else {
            format!("in the namespace {namespace:?}")
        };
        let mut text = format!(
            "User {user:?} cannot {verb} resource {resource:?} in API group {group:?} {scope}"
        );
        if !why.is_empty() {
            text = format!("{text}: {why}");
        }
        let plural = resource.split('/').next().unwrap_or(resource);
        Self::forbidden_because(group, plural, name, text)
    }

    /// Like [`ApiError::forbidden`], for a non-resource URL.
    pub fn forbidden_path(user: &str, verb: &str, path: &str) -> Self {
        let mut error = Self::new(
            403,
            "Forbidden",
            format!("forbidden: User {user:?} cannot {verb} path {path:?}"),
        );
        // Upstream sends an empty `details` object with this error.
        error.details = Some(Box::default());
        error
    }

    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(400, "BadRequest", message)
    }

    pub fn unauthorized() -> Self {
        Self::new(401, "Unauthorized", "Unauthorized")
    }

    /// A watch or continue token whose revision has been compacted.
    pub fn gone(message: impl Into<String>) -> Self {
        Self::new(410, "Expired", message)
    }

    pub fn too_old(requested: crate::Revision, oldest: crate::Revision) -> Self {
        Self::gone(format!("too old resource version: {requested} ({oldest})"))
    }

    /// The error for a read at a revision that this server has not reached yet.
    pub fn too_new(requested: crate::Revision, current: crate::Revision) -> Self {
        let retry_after_seconds = 1;
        Self::timeout(
            format!("Too large resource version: {requested}, current: {current}"),
            retry_after_seconds,
        )
        .with_cause("ResourceVersionTooLarge", "Too large resource version", "")
    }

    pub fn timeout(message: impl std::fmt::Display, retry_after_seconds: i32) -> Self {
        Self::new(504, "Timeout", format!("Timeout: {message}"))
            .with_retry_after(retry_after_seconds)
    }

    /// A write that may or may not have been committed.
    pub fn timeout_unknown() -> Self {
        let no_retry_after = 0;
        Self::timeout(
            "the outcome of the write is unknown; it may have been committed",
            no_retry_after,
        )
    }

    pub fn too_many_requests(message: impl Into<String>, retry_after_seconds: i32) -> Self {
        Self::new(429, "TooManyRequests", message).with_retry_after(retry_after_seconds)
    }

    pub fn too_large(message: impl std::fmt::Display) -> Self {
        Self::new(
            413,
            "RequestEntityTooLarge",
            format!("Request entity too large: {message}"),
        )
    }

    pub fn unsupported_media_type(accepted: &[&str]) -> Self {
        let message = format!(
            "the body of the request was in an unknown format - accepted media types include: {}",
            accepted.join(", ")
        );
        Self::new(415, "UnsupportedMediaType", message)
    }

    pub fn not_acceptable(accepted: &[&str]) -> Self {
        Self::new(
            406,
            "NotAcceptable",
            format!(
                "only the following media types are accepted: {}",
                accepted.join(", ")
            ),
        )
    }

    pub fn method_not_allowed(resource_type: &ResourceType, action: &str) -> Self {
        Self::new(
            405,
            "MethodNotAllowed",
            format!(
                "{action} is not supported on resources of kind {:?}",
                resource_type.group_resource()
            ),
        )
        .with_object(&resource_type.group, &resource_type.plural, "")
    }

    /// An HTTP method that the path does not support.
    pub fn method_not_allowed_here() -> Self {
        Self::new(
            405,
            "MethodNotAllowed",
            "the server does not allow this method on the requested resource",
        )
    }

    pub fn internal(why: impl std::fmt::Display) -> Self {
        Self::new(
            500,
            "InternalError",
            format!("Internal error occurred: {why}"),
        )
        .with_cause("", why.to_string(), "")
    }

    /// A transient failure that changed nothing. It sets `Retry-After`, so client-go retries
    /// automatically, even for writes.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(503, "ServiceUnavailable", message).with_retry_after(1)
    }

    /// A disk is full. Kubernetes returns etcd's "mvcc: database space exceeded" as a 500. In
    /// Caravel, `message` says which disk is full and what to do.
    pub fn insufficient_storage(message: impl Into<String>) -> Self {
        Self::new(507, "InsufficientStorage", message)
    }

    pub fn not_implemented(message: impl Into<String>) -> Self {
        Self::new(501, "NotImplemented", message)
    }

    pub fn is_not_found(&self) -> bool {
        self.reason == "NotFound"
    }

    pub fn is_conflict(&self) -> bool {
        self.reason == "Conflict"
    }

    pub fn is_already_exists(&self) -> bool {
        self.reason == "AlreadyExists"
    }

    /// The `Retry-After` delay, if the error has one.
    pub fn retry_after_seconds(&self) -> Option<i32> {
        self.details
            .as_ref()
            .and_then(|details| details.retry_after_seconds)
    }

    /// The Status that is sent to the client.
    pub fn to_status(&self) -> Status {
        Status {
            code: Some(i32::from(self.code)),
            details: self.details.as_deref().cloned(),
            message: Some(self.message.clone()),
            metadata: ListMeta {
                continue_: self.continue_at.clone(),
                ..ListMeta::default()
            },
            reason: non_empty(self.reason),
            status: Some("Failure".to_owned()),
        }
    }

    /// The Status as JSON, `kind` and `apiVersion` included.
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(&self.to_status()).expect("a Status has string keys only")
    }
}

fn non_empty(text: &str) -> Option<String> {
    Some(text)
        .filter(|text| !text.is_empty())
        .map(str::to_owned)
}

fn qualified(group: &str, name: &str) -> String {
    if group.is_empty() {
        name.to_owned()
    } else {
        format!("{name}.{group}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::by_kind;
    use crate::status::field::{FieldError, Path};

    #[test]
    fn messages_match_upstream() {
        let pod = by_kind("", "v1", "Pod").unwrap();
        let deployment = by_kind("apps", "v1", "Deployment").unwrap();
        let errors = FieldErrors(vec![FieldError::required(
            &Path::new("spec").child("selector"),
            "",
        )]);
        for (error, code, text) in [
            (ApiError::not_found(pod, "x"), 404, r#"pods "x" not found"#),
            (
                ApiError::already_exists(deployment, "x"),
                409,
                r#"deployments.apps "x" already exists"#,
            ),
            (
                ApiError::invalid(deployment, "x", &errors),
                422,
                r#"Deployment.apps "x" is invalid: spec.selector: Required value"#,
            ),
            (
                ApiError::forbidden("u", "list", "", "pods", "default", "", ""),
                403,
                r#"pods is forbidden: User "u" cannot list resource "pods" in API group "" in the namespace "default""#,
            ),
            (
                ApiError::forbidden("u", "get", "apps", "deployments", "", "d", "why"),
                403,
                r#"deployments.apps "d" is forbidden: User "u" cannot get resource "deployments" in API group "apps" at the cluster scope: why"#,
            ),
            (
                ApiError::forbidden_path("u", "get", "/x"),
                403,
                r#"forbidden: User "u" cannot get path "/x""#,
            ),
        ] {
            assert_eq!((error.code, error.to_string().as_str()), (code, text));
        }
        let json: serde_json::Value =
            serde_json::from_slice(&ApiError::invalid(deployment, "x", &errors).to_json()).unwrap();
        assert_eq!(json["kind"], "Status");
        assert_eq!(json["details"]["causes"][0]["field"], "spec.selector");
    }
}
