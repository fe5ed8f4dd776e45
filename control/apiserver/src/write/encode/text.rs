//! The fast path that encodes a built-in kind by splicing JSON text, without building a tree of values.
//!
//! Each function returns `None` for an unusual or invalid object, and the caller then uses the
//! general encoder.
//!
//! Kubernetes' Go types write some keys even if their field is unset, such as
//! `"creationTimestamp":null`. A document is stored in one of two forms:
//!
//! - *Complete*: the missing keys are added as nulls, so that it can be served unchanged.
//! - *Incomplete*: nothing is added until it is read. This form is used if a missing key needs a
//!   value other than null, such as an empty struct.

use std::sync::Arc;

use caravel_api::Encoded;
use caravel_codec::tape::Tape;
use caravel_registry::Object;
use caravel_registry::members::Changed;
use caravel_store::Entry;

use super::document::Document;
use crate::write::Target;

/// Encodes a whole object, with the JSON list `managed_fields`.
pub(super) fn object(
    target: &Target,
    object: &dyn Object,
    managed_fields: Option<&str>,
) -> Option<Encoded> {
    if target.resource_type.custom.is_some() {
        return None;
    }
    let json = target.resource().encode_stored(object);
    // A tape is an index of the values in a JSON text.
    let tape = Tape::new(&json)?;
    let document = Document::new(tape.root().children(), managed_fields)?;
    let json = document.complete().unwrap_or_else(|| document.incomplete());
    Some(json.with(Arc::new(document.meta()?)))
}

/// Encodes an update by copying the unchanged top-level members from the stored bytes.
/// `changed` has the other members, such as `spec` or `status`, as a JSON object.
pub(super) fn members(
    stored: &Entry,
    changed: &Changed,
    managed_fields: Option<&str>,
) -> Option<Encoded> {
    let (old, new) = (Tape::new(&stored.json)?, Tape::new(&changed.json)?);
    // A top-level null may be part of the object, or may have been added to complete the document.
    // The stored text does not show which, so the null cannot be copied safely.
    if old.root().children().any(|member| member.is_null()) {
        return None;
    }
    let kept = old
        .root()
        .children()
        .filter(|member| !changed.has(member.key()));
    let document = Document::new(kept.chain(new.root().children()), managed_fields)?;
    let json = match document.complete() {
        Some(json) => json,
        // An incomplete document must have no added nulls, but the members that were copied from a
        // complete one may have some.
        None if caravel_protobuf::is_complete(&stored.json) => return None,
        None => document.incomplete(),
    };
    // The parsed metadata includes `spec.nodeName`, so it is reused only if `spec` is unchanged.
    let meta = match changed.has("spec") {
        true => Arc::new(document.meta()?),
        false => stored.meta.clone(),
    };
    Some(json.with(meta))
}
