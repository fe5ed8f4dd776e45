//! The fast path that encodes a built-in kind by splicing JSON text, without building a tree of values.
//!
//! Each function returns `None` for an unusual or invalid object, and the caller then uses the general encoder.

use std::sync::Arc;

use caravel_api::Encoded;
use caravel_codec::tape::Tape;
use caravel_registry::Object;
use caravel_registry::members::Changed;
use caravel_store::Entry;

use super::document::Document;
use crate::write::Target;

pub(super) fn object(
    target: &Target,
    object: &dyn Object,
    managed_fields: Option<&str>,
) -> Option<Encoded> {
    if target.resource_type.custom.is_some() {
        return None;
    }
    let json = target.resource().encode_stored(object);
    let tape = Tape::new(&json)?;
    let document = Document::new(tape.root().children(), managed_fields)?;
    let json = document.complete().unwrap_or_else(|| document.incomplete());
    Some(json.with(Arc::new(document.meta()?)))
}

/// Encodes an update by copying the unchanged top-level members from the stored bytes.
pub(super) fn members(
    stored: &Entry,
    changed: &Changed,
    managed_fields: Option<&str>,
) -> Option<Encoded> {
    let (old, new) = (Tape::new(&stored.json)?, Tape::new(&changed.json)?);
    // The stored text does not show whether a top-level null came from the Rust type, or was added because Go writes it.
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
        // The new document is incomplete, so it must not have Go's nulls. Members copied from a complete one would still have
        // them.
        None if caravel_protobuf::is_complete(&stored.json) => return None,
        None => document.incomplete(),
    };
    let meta = match changed.has("spec") {
        true => Arc::new(document.meta()?),
        false => stored.meta.clone(),
    };
    Some(json.with(meta))
}
