//! The error for writes of a kind that can only be listed and watched.

use caravel_api::FieldErrors;

pub(crate) fn refusal(kind: &str) -> FieldErrors {
    let mut found = crate::found::Found::new();
    found.forbidden(
        &crate::found::At::Root.child("kind"),
        format!("{kind} is not implemented"),
    );
    found.into_errors()
}
