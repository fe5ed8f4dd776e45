//! Authorizes a request, and builds the Forbidden error if it is denied.

pub(crate) mod views;

use crate::authorization::views::View;
use crate::request::context::RequestContext;
use caravel_api::ApiError;
use caravel_auth::{Attributes, Authorizer, Decision};
use caravel_store::Store;

pub(crate) fn decide(store: &Store, attributes: &Attributes<'_>) -> Decision {
    if attributes.user.is_master() {
        return Decision::Allow(String::new());
    }
    let snapshot = store.snapshot();
    Authorizer.authorize(attributes, &View(&snapshot))
}

pub(crate) fn allowed(attributes: &Attributes<'_>, decision: &Decision) -> Result<(), ApiError> {
    if decision.is_allowed() {
        return Ok(());
    }
    let mut error = if attributes.is_resource() {
        ApiError::forbidden_because(attributes.group, attributes.resource, attributes.name, "")
    } else {
        ApiError::forbidden_path(&attributes.user.name, attributes.verb, attributes.path)
    };
    error.message = attributes.forbidden_message(decision.reason());
    Err(error)
}

/// For requests that do more than their method says: whether `verb` is allowed, too, on the very same object.
pub(crate) fn also(store: &Store, context: &RequestContext, verb: &str) -> Result<(), ApiError> {
    let attributes = Attributes {
        verb,
        ..context.info.attributes(&context.user)
    };
    allowed(&attributes, &decide(store, &attributes))
}
