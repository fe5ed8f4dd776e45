//! Who owns which field: `metadata.managedFields`, kept by every write, and server-side apply, which is built on it.
//!
//! Ownership is computed from values and their types alone; nothing here reads a clock (the writer brings the time).
//! Upstream: `k8s.io/apimachinery/pkg/util/managedfields`, `sigs.k8s.io/structured-merge-diff/v6`.

use caravel_codec::tape::{Node, Tape};
use jiff::Timestamp;
use serde_json::Value;
use thiserror::Error;

use crate::tree::TypeRef;

mod apply;
mod changes;
mod entries;
mod last_applied;
pub mod scale;
mod scope;
mod set;
mod update;
mod walk;

#[cfg(test)]
mod tests;

pub use apply::BEFORE_FIRST_APPLY;
use changes::Changes;
pub(crate) use scope::SERVERS_OWN;
pub use scope::Scope;
pub use walk::ambiguous_list;

/// Who writes, as it will stand in `managedFields`.
#[derive(Clone, Copy, Debug)]
pub struct Writer<'a> {
    /// `fieldManager`, else the client's name from its user agent.
    pub manager: &'a str,
    /// The version at which the object was sent, e.g. `apps/v1`.
    pub api_version: &'a str,
    /// `""` for the object itself, else `status`, `scale`...
    pub subresource: &'a str,
    /// The fields that it can own.
    pub scope: Scope,
    /// When.
    pub now: Timestamp,
}

/// Why an apply was refused.
#[derive(Debug, Error, PartialEq)]
pub enum ApplyError {
    /// Other managers own what was applied: 409 Conflict with the message and one cause (type `FieldManagerConflict`) each.
    #[error("{message}")]
    Conflict {
        message: String,
        causes: Vec<ConflictCause>,
    },
    /// The applied configuration cannot be understood: 400 or 422.
    #[error("{0}")]
    Malformed(String),
}

/// One field that belongs to somebody else.
#[derive(Debug, PartialEq)]
pub struct ConflictCause {
    /// `conflict with "one" using v1`
    pub message: String,
    /// `.data.a`
    pub field: String,
}

/// The JSON of two lists of managedFields.
#[derive(Clone, Copy)]
pub struct Lists<'a> {
    /// That of the old object, or `[]`.
    pub stored: &'a [u8],
    /// The one that the writer sent. It replaces the stored one, except in a write to a subresource.
    pub sent: Option<&'a [u8]>,
}

/// Returns the JSON of managedFields after a create, an update or any patch but an apply. It is `[]` if nobody owns anything.
///
/// `new` has its defaults, but nothing that admission or the strategy adds. Both objects may omit top-level members that do not change.
pub fn track_update(
    old: Option<Node<'_>>,
    new: Node<'_>,
    lists: Lists<'_>,
    ty: TypeRef<'_>,
    writer: &Writer<'_>,
) -> String {
    let sent = lists.sent.filter(|_| writer.subresource.is_empty());
    let replacement = update::starting_point(sent, lists.stored);
    let list = replacement.as_deref().map_or(lists.stored, str::as_bytes);
    if old.is_some() && list == b"[]" {
        // An update does not begin to track an object.
        return "[]".to_owned();
    }
    update::update(list, &Changes::between(old, new, ty, writer.scope), writer)
}

/// As [`track_update`], for trees that carry their managedFields. It sets those of `new`.
pub fn track_values(old: Option<&Value>, new: &mut Value, ty: TypeRef<'_>, writer: &Writer<'_>) {
    let stored = old
        .and_then(entries::of)
        .map_or("[]".into(), Value::to_string);
    let sent = entries::of(new).map(Value::to_string);
    let lists = Lists {
        stored: stored.as_bytes(),
        sent: sent.as_deref().map(str::as_bytes),
    };
    let (old, text) = (old.map(Value::to_string), new.to_string());
    let old = old.as_ref().and_then(|old| Tape::new(old.as_bytes()));
    if let Some(tape) = Tape::new(text.as_bytes()) {
        let list = track_update(old.as_ref().map(Tape::root), tape.root(), lists, ty, writer);
        entries::put(new, serde_json::from_str(&list).unwrap_or_default());
    }
}

/// Whether the JSON of two lists of managedFields differs at most in its times. A write that changes only those is left out.
pub fn same_owners(a: &[u8], b: &[u8]) -> bool {
    entries::same_owners(a, b)
}

/// Server-side apply: merges `applied` into `live`, removes what the manager applied before and no longer does, and
/// keeps ownership. `live` absent creates. The result is not yet defaulted or validated. A new order of a list's items is
/// never a conflict.
pub fn apply(
    live: Option<&Value>,
    applied: &Value,
    ty: TypeRef<'_>,
    writer: &Writer<'_>,
    force: bool,
) -> Result<Value, ApplyError> {
    let mut result = apply::apply(live, applied, ty, writer, force)?;
    last_applied::renew(&mut result, applied, writer);
    Ok(result)
}
