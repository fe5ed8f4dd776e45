//! Turns an object and its managedFields into the bytes to store. See `docs/adr/084-*`.
//!
//! [`plain`] is the reference implementation. For built-in kinds, [`text`] is a fast path that
//! gives the same bytes without decoding managedFields or parsing the result.

mod document;
#[cfg(test)]
mod tests;
mod text;

use std::borrow::Cow;

use caravel_api::{ApiError, Encoded};
use caravel_registry::{Object, members};

use super::Target;
use super::stored::{EMPTY_MANAGED_FIELDS, Stored};
use crate::conversion;

/// Encodes `new` with the JSON list `managed_fields`. A custom resource with a conversion webhook
/// stays in the request's version here, and is converted to the storage version just before the
/// commit.
pub(super) fn for_storage(
    target: &Target,
    new: &dyn Object,
    managed_fields: &[u8],
    old: Option<&Stored>,
) -> Result<Encoded, ApiError> {
    match fast_path(target, new, managed_fields, old) {
        Some(encoded) => Ok(encoded),
        None => plain(target, new, managed_fields),
    }
}

/// Returns `None` if the object needs [`plain`].
fn fast_path(
    target: &Target,
    new: &dyn Object,
    managed_fields: &[u8],
    old: Option<&Stored>,
) -> Option<Encoded> {
    let list_text = str::from_utf8(managed_fields).ok()?;
    // An empty list is not stored.
    let list = (EMPTY_MANAGED_FIELDS != managed_fields).then_some(list_text);
    // For an update, copy the unchanged top-level fields ("members") from the stored bytes. If that
    // is not possible, encode the whole object.
    if let Some(old) = old
        && let Some(changed) = changed_members(new, old)
        && let Some(spliced) = text::members(&old.entry, &changed, list)
    {
        return Some(spliced);
    }
    text::object(target, new, list)
}

fn plain(target: &Target, new: &dyn Object, managed_fields: &[u8]) -> Result<Encoded, ApiError> {
    let mut new = new.clone_object();
    set_managed_fields(&mut *new, managed_fields)?;
    let json = match &target.resource_type.custom {
        Some(_) if conversion::has_webhook(&target.resource_type) => new.to_vec(),
        Some(_) => target.resource().encode_stored(&*new),
        None => caravel_protobuf::complete_for_storage(target.resource().encode_stored(&*new)),
    };
    Encoded::new(json).map_err(ApiError::internal)
}

/// The JSON of the old and the new object, for finding the fields that a write changes. Top-level
/// fields that are equal in both objects may be omitted.
pub(super) fn for_comparison<'a>(
    new: &dyn Object,
    old: Option<&'a Stored>,
) -> (Option<Cow<'a, [u8]>>, Vec<u8>) {
    let Some(old) = old else {
        return (None, new.to_vec());
    };
    match changed_members(new, old) {
        Some(changed) => (Some(changed.select(&old.json).into()), changed.json),
        None if old.is_verbatim => (Some(Cow::Borrowed(&old.json[..])), new.to_vec()),
        None => (Some(old.object.to_vec().into()), new.to_vec()),
    }
}

/// The top-level fields in which `new` differs from `old`. The result is `None` unless the decoded
/// old object is known to equal its stored bytes (`is_verbatim`), since only then can the unchanged
/// fields be copied from those bytes.
fn changed_members(new: &dyn Object, old: &Stored) -> Option<members::Changed> {
    if !old.is_verbatim {
        return None;
    }
    members::changed(new, &*old.object)
}

pub(super) fn set_managed_fields(object: &mut dyn Object, json: &[u8]) -> Result<(), ApiError> {
    let list: Vec<_> = serde_json::from_slice(json).map_err(ApiError::internal)?;
    object.meta_mut().managed_fields = Some(list).filter(|list| !list.is_empty());
    Ok(())
}
