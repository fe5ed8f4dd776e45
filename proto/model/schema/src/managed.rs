//! Who owns which field: `metadata.managedFields`, kept by every write, and server-side apply, which is built on it.
//!
//! Ownership is computed from values and their types alone; nothing here reads a clock (the writer brings the time).
//! Upstream: `k8s.io/apimachinery/pkg/util/managedfields`, `sigs.k8s.io/structured-merge-diff/v6`.

use caravel_codec::tape::Node;
use jiff::Timestamp;
use serde_json::Value;
use thiserror::Error;

use crate::tree::TypeRef;

mod apply;
mod changes;
mod entries;
mod last_applied;
mod rewrite;
mod set;
mod track;
mod walk;

#[cfg(test)]
mod tests;

/// Who writes, as it will stand in `managedFields`.
#[derive(Clone, Copy, Debug)]
pub struct Writer<'a> {
    /// `fieldManager`, else the client's name from its user agent.
    pub manager: &'a str,
    /// The version at which the object was sent, e.g. `apps/v1`.
    pub api_version: &'a str,
    /// `""` for the object itself, else `status`, `scale`...
    pub subresource: &'a str,
    /// Is the status written only through its own URL?
    pub status_apart: bool,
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

/// Notes in `new.metadata.managedFields` what the writer changed. For create (`old` absent), update, and every patch
/// but apply. Call it on the object as it will be stored (after defaulting), before its resourceVersion is set.
/// What the client sent as managedFields is still in `new`: an empty list asks to forget all ownership.
pub fn track_update(old: Option<&Value>, new: &mut Value, ty: TypeRef<'_>, writer: &Writer<'_>) {
    track::update(old, new, ty, writer);
}

/// [`track_update`] for a built-in kind as the codec encodes it. `live` is the old object's managedFields; `old` and `new` may
/// both omit top-level members that do not change. Returns the JSON of the new managedFields, which is `[]` if there are none.
///
/// `None` leaves an unusual write to [`track_update`]: a reset, entries that it would normalise, or too many managers.
pub fn track_encoded(
    old: Option<Node<'_>>,
    new: Node<'_>,
    live: Option<Node<'_>>,
    ty: TypeRef<'_>,
    writer: &Writer<'_>,
) -> Option<String> {
    rewrite::update(old, new, live, ty, writer)
}

/// Server-side apply: merges `applied` into `live`, removes what the manager applied before and no longer does, and
/// keeps ownership. `live` absent creates. The result is not yet defaulted or validated; one that changes nothing is
/// `live` with the applied preconditions, so that the write can be left out. A new order of a list's items is a change,
/// though never a conflict.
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
