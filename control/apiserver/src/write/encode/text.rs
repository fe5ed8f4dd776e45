//! Encodes a built-in kind from the codec's JSON, without parsing it. `None` declines an unusual or invalid object.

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

/// Copies the members that have not changed from the stored bytes.
pub(super) fn members(
    stored: &Entry,
    changed: &Changed,
    managed_fields: Option<&str>,
) -> Option<Encoded> {
    let (old, new) = (Tape::new(&stored.json)?, Tape::new(&changed.json)?);
    // The text does not show whether the type wrote such a null, or whether it was added for Go.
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
        // The object must now be stored without Go's nulls, but the copied members would keep theirs.
        None if caravel_protobuf::is_complete(&stored.json) => return None,
        None => document.incomplete(),
    };
    let meta = match changed.has("spec") {
        true => Arc::new(document.meta()?),
        false => stored.meta.clone(),
    };
    Some(json.with(meta))
}
