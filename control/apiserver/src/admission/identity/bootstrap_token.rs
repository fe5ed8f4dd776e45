//! Enables a bootstrap token by adding the annotation `caravel.io/bootstrap-token-enabled` when its
//! Secret is created.
//!
//! Only a token with this annotation authenticates. Earlier releases stored such Secrets but
//! ignored them, and an upgrade must not turn those old Secrets into valid credentials (ADR 107).

use crate::admission::{Admission, New, Old};
use caravel_api::ApiError;
use caravel_api::storage::annotation;
use caravel_auth::bootstrap_token::{ENABLED, SECRET_TYPE};
use k8s_openapi::api::core::v1::Secret;

/// Adds the annotation to a new token's Secret. If an update omits the annotation, the stored value
/// is kept.
pub(crate) fn enable(
    _: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    let object = object.as_deref_mut();
    let Some(secret) = object.and_then(|object| object.typed_mut::<Secret>()) else {
        return Ok(());
    };
    if secret.type_.as_deref() != Some(SECRET_TYPE) {
        return Ok(());
    }
    let value = match old.and_then(|old| old.typed::<Secret>()) {
        None => Some("true"),
        Some(old) => annotation(&old.metadata, ENABLED),
    };
    if let Some(value) = value {
        let annotations = secret.metadata.annotations.get_or_insert_default();
        let entry = annotations.entry(ENABLED.to_owned());
        entry.or_insert_with(|| value.to_owned());
    }
    Ok(())
}
