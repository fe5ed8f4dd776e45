//! Field ownership and server-side apply. Every write records in `metadata.managedFields` which
//! field manager owns which fields, and server-side apply uses that to detect conflicts.
//!
//! This module does no I/O and reads no clock: the time is passed in with the [`Writer`]. To avoid
//! building a `Value`, updates are tracked on a [`Tape`], which is an index over JSON text. A
//! [`Node`] is one JSON value on a tape.
//!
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
pub use scope::Scope;
pub(crate) use scope::UNOWNED_METADATA;
pub use walk::ambiguous_list;

/// The field manager that makes a write, as its entry in `managedFields` records it.
#[derive(Clone, Copy, Debug)]
pub struct Writer<'a> {
    /// The request's `fieldManager`, or else the client's name from its user agent.
    pub manager: &'a str,
    /// The version at which the object was sent, e.g. `apps/v1`.
    pub api_version: &'a str,
    /// The subresource, such as `status` or `scale`. Empty for a write to the object itself.
    pub subresource: &'a str,
    /// The fields that this write can own. For example, a write to the object itself cannot own
    /// `status`.
    pub scope: Scope,
    /// The time of the write.
    pub now: Timestamp,
}

/// Why an apply was refused.
#[derive(Debug, Error, PartialEq)]
pub enum ApplyError {
    /// The apply would change fields that other managers own. The response is a 409 with this
    /// message, and a cause of type `FieldManagerConflict` for each field.
    #[error("{message}")]
    Conflict {
        message: String,
        causes: Vec<ConflictCause>,
    },
    /// The applied configuration cannot be understood. The response is a 400 or a 422.
    #[error("{0}")]
    Malformed(String),
}

/// One conflicting field, which another manager owns.
#[derive(Debug, PartialEq)]
pub struct ConflictCause {
    /// For example, `conflict with "kubectl" using v1`.
    pub message: String,
    /// The field's path, such as `.data.a`.
    pub field: String,
}

/// The two lists of `managedFields` that an update can start from, as JSON.
#[derive(Clone, Copy)]
pub struct Lists<'a> {
    /// The list of the old object, or `[]`.
    pub stored: &'a [u8],
    /// The list in the request, if any. It replaces the stored list, except in a write to a
    /// subresource.
    pub sent: Option<&'a [u8]>,
}

/// Returns the JSON of `managedFields` after a create, an update or a patch other than an apply. It
/// is `[]` if no field has an owner.
///
/// `new` must be defaulted. It must not yet have the fields that admission or the kind's strategy
/// adds, because the writer would then own those fields too. Top-level fields that do not change
/// may be omitted from both objects. `ty` is the objects' schema.
pub fn track_update(
    old: Option<Node<'_>>,
    new: Node<'_>,
    lists: Lists<'_>,
    ty: TypeRef<'_>,
    writer: &Writer<'_>,
) -> String {
    let sent = if writer.subresource.is_empty() {
        lists.sent
    } else {
        None
    };
    // The sent list is used only if it is valid and differs from the stored list.
    let replacement = update::replacement_list(sent, lists.stored);
    let list = match &replacement {
        Some(replacement) => replacement.as_bytes(),
        None => lists.stored,
    };
    if old.is_some() && list == b"[]" {
        // As in Kubernetes, an existing object without `managedFields` gets none from an update.
        // Only a create or an apply starts tracking.
        return "[]".to_owned();
    }
    update::update(list, &Changes::between(old, new, ty, writer.scope), writer)
}

/// Like [`track_update`], but reads `managedFields` from the two objects and stores the result in
/// `new`.
pub fn track_values(old: Option<&Value>, new: &mut Value, ty: TypeRef<'_>, writer: &Writer<'_>) {
    let stored = old
        .and_then(entries::of)
        .map_or("[]".into(), Value::to_string);
    let sent = entries::of(new).map(Value::to_string);
    let lists = Lists {
        stored: stored.as_bytes(),
        sent: sent.as_deref().map(str::as_bytes),
    };
    let old_json = old.map(Value::to_string);
    let new_json = new.to_string();
    let old_tape = old_json
        .as_ref()
        .and_then(|json| Tape::new(json.as_bytes()));
    let Some(new_tape) = Tape::new(new_json.as_bytes()) else {
        return;
    };
    let old_root = old_tape.as_ref().map(Tape::root);
    let list = track_update(old_root, new_tape.root(), lists, ty, writer);
    entries::put(new, serde_json::from_str(&list).unwrap_or_default());
}

/// Whether two JSON lists of `managedFields` differ at most in their times. The API server skips a
/// write that would change only those times.
pub fn same_owners(a: &[u8], b: &[u8]) -> bool {
    entries::same_owners(a, b)
}

/// Server-side apply. Merges `applied` into `live`, removes the fields that this manager applied
/// before but now omits, and updates `managedFields`. If `live` is `None`, the object is created.
///
/// The result is not yet defaulted or validated. Reordering a list's items is never a conflict.
pub fn apply(
    live: Option<&Value>,
    applied: &Value,
    ty: TypeRef<'_>,
    writer: &Writer<'_>,
    force: bool,
) -> Result<Value, ApplyError> {
    let mut result = apply::apply(live, applied, ty, writer, force)?;
    // For an apply by kubectl, keep the last-applied-configuration annotation up to date.
    last_applied::update_annotation(&mut result, applied, writer);
    Ok(result)
}
