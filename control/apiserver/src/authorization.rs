//! Authorizes a request, and builds the Forbidden error if it is denied.

pub(crate) mod views;

use crate::authorization::views::View;
use crate::request::context::RequestContext;
use caravel_api::ApiError;
use caravel_auth::{Attributes, Authorizer, Decision};
use caravel_store::Store;

/// Decides on a request, using the store's current snapshot. A member of `system:masters` is always
/// allowed.
pub(crate) fn decide(store: &Store, attributes: &Attributes<'_>) -> Decision {
    if attributes.user.is_master() {
        return Decision::Allow(String::new());
    }
    let snapshot = store.snapshot();
    Authorizer.authorize(attributes, &View(&snapshot))
}

/// Turns a denial into a 403 error with upstream's message.
pub(crate) fn require_allowed(
    attributes: &Attributes<'_>,
    decision: &Decision,
) -> Result<(), ApiError> {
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

/// Checks that the user may also perform `verb` on the request's object. This is for requests that
/// do more than their HTTP method implies, such as a server-side apply that creates the object.
pub(crate) fn check_additional_verb(
    store: &Store,
    context: &RequestContext,
    verb: &str,
) -> Result<(), ApiError> {
    let attributes = Attributes {
        verb,
        ..context.info.attributes(&context.user)
    };
    require_allowed(&attributes, &decide(store, &attributes))
}
