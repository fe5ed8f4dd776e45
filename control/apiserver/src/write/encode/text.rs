//! Encodes a write of a built-in kind from the codec's JSON, without trees. `None` declines an unusual or invalid write.

use super::document::{Document, is_bookkeeping};
use super::{Finished, Old, Write};
use caravel_api::Meta;
use caravel_codec::tape::{Node, Tape};
use caravel_registry::Object;
use caravel_schema::managed::track_encoded;
use std::sync::Arc;

pub(super) fn object(
    write: Write<'_>,
    object: &dyn Object,
    old: Option<Old<'_>>,
) -> Option<Finished> {
    let resource_type = &write.target.resource_type;
    if resource_type.made.is_some() {
        return None;
    }
    let json = object.to_vec();
    let new = Tape::new(&json)?;
    let ownership = match old {
        None => Ownership::after(write, None, new.root(), None)?,
        Some(Old { object, json }) => {
            // The stored bytes cannot stand in for it: they have added nulls, and may not be normalised.
            let old = object.to_vec();
            let old = Tape::new(&old)?;
            let stored = match object.meta().managed_fields {
                Some(_) => None,
                None => Some(Tape::new(json)?),
            };
            Ownership::after(
                write,
                Some(old.root()),
                new.root(),
                stored.as_ref().map(Tape::root),
            )?
        }
    };

    let is_storage_version = resource_type.is_storage_version();
    let converted = (!is_storage_version).then(|| write.target.resource().encode_stored(object));
    let new = match &converted {
        Some(json) => Tape::new(json)?,
        None => new,
    };
    let document = Document::new(new.root().children(), ownership.managed_fields.as_deref())?;
    let json = document
        .complete()
        .unwrap_or_else(|| document.incomplete(is_storage_version && write.tracked_at.is_some()));
    Some(Finished {
        encoded: json.with(Arc::new(document.meta()?)),
        unchanged: ownership.unchanged,
    })
}

pub(super) fn members(
    write: Write<'_>,
    json: &[u8],
    meta: &Arc<Meta>,
    old: &[u8],
    new: &[u8],
) -> Option<Finished> {
    let tapes = [Tape::new(json)?, Tape::new(old)?, Tape::new(new)?];
    let [stored, old, new] = tapes.each_ref().map(Tape::root);
    let ownership = Ownership::after(write, Some(old), new, Some(stored))?;
    let is_replaced = |key: &str| old.get(key).or(new.get(key)).is_some();
    // The text does not show whether the type wrote such a null, or whether it was added for Go.
    if stored.children().any(|member| member.text() == "null") {
        return None;
    }
    let kept = stored
        .children()
        .filter(|member| !is_replaced(member.key()));
    let document = Document::new(
        kept.chain(new.children()),
        ownership.managed_fields.as_deref(),
    )?;
    let json = match document.complete() {
        Some(json) => json,
        // The kept members have nulls that an incomplete document lacks.
        None if caravel_protobuf::is_complete(json) => return None,
        None => document.incomplete(write.tracked_at.is_some()),
    };
    let differs = |key| old.get(key).map(Node::text) != new.get(key).map(Node::text);
    let meta = if differs("metadata") || differs("spec") {
        Arc::new(document.meta()?)
    } else {
        meta.clone()
    };
    Some(Finished {
        encoded: json.with(meta),
        unchanged: ownership.unchanged,
    })
}

struct Ownership {
    managed_fields: Option<String>,
    unchanged: bool,
}

impl Ownership {
    /// `stored` supplies the managedFields if `old` lacks them.
    fn after(
        write: Write<'_>,
        old: Option<Node<'_>>,
        new: Node<'_>,
        stored: Option<Node<'_>>,
    ) -> Option<Self> {
        let inherited = stored.and_then(managed_fields);
        let live = old.and_then(managed_fields).or(inherited);
        let managed_fields = match write.tracked_at {
            Some(now) => {
                let resource_type = &write.target.resource_type;
                let ty = caravel_registry::types(resource_type);
                let list = track_encoded(
                    old,
                    new,
                    live,
                    ty,
                    &write.owner(&resource_type.api_version(), now),
                )?;
                (list != "[]").then_some(list)
            }
            None => managed_fields(new)
                .or(inherited)
                .map(|list| list.text().to_owned()),
        };
        let unchanged = old.is_some_and(|old| content(old).eq(content(new)));
        // Only managedFields differ, and perhaps only in their times.
        if unchanged && managed_fields.as_deref() != live.map(Node::text) {
            return None;
        }
        Some(Self {
            managed_fields,
            unchanged,
        })
    }
}

fn managed_fields(object: Node<'_>) -> Option<Node<'_>> {
    object.get("metadata")?.get("managedFields")
}

/// The keys and values that decide whether a write changes an object.
fn content(object: Node<'_>) -> impl Iterator<Item = (&str, &str)> {
    let metadata = object.get("metadata").into_iter().flat_map(Node::children);
    object
        .children()
        .filter(|member| member.key() != "metadata")
        .chain(metadata.filter(|member| !is_bookkeeping(member.key())))
        .map(|member| (member.key(), member.text()))
}
