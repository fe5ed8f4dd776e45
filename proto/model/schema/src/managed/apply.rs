//! Server-side apply. A field manager sends all the fields that it wants to own. The server merges
//! them into the live object, removes the fields that the manager no longer sends, and reports a
//! conflict for each changed field that another manager owns.
//!
//! Upstream: `structured-merge-diff/v6/merge/update.go` (`Apply`, `prune`), `managedfields/internal/conflict.go`.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::changes::Changes;
use super::entries::{self, Entry};
use super::scope::UNOWNED_METADATA;
use super::set::FieldSet;
use super::{ApplyError, ConflictCause, Writer, last_applied, walk};
use crate::tree::TypeRef;

/// The manager that owns all existing fields of an object that had no `managedFields` before its
/// first apply. Kubernetes uses the same name.
pub const BEFORE_FIRST_APPLY: &str = "before-first-apply";

/// The most managers that a conflict error lists.
const MAX_NAMED_MANAGERS: usize = 20;

/// Merges `applied` into `live`, and returns the result with updated `managedFields`. `ty` is the
/// object's schema. `writer` names the field manager, and `writer.scope` is the part of the object
/// that this write can own. See [`super::apply`].
pub(super) fn apply(
    live: Option<&Value>,
    applied: &Value,
    ty: TypeRef<'_>,
    writer: &Writer<'_>,
    force: bool,
) -> Result<Value, ApplyError> {
    if entries::of(applied).is_some_and(|list| !list.is_null()) {
        return Err(ApplyError::Malformed(
            "metadata.managedFields must be nil".into(),
        ));
    }
    let empty = json!({});
    let base = live.unwrap_or(&empty);
    let mut others = managers(live, ty, writer);

    let mut fields = walk::field_set(applied, ty);
    fields.restrict_to(writer.scope);
    let applier = Entry::new(writer, true, fields);
    let identity = applier.identity();
    let previous = others
        .iter()
        .position(|entry| entry.identity() == identity)
        .map(|index| others.remove(index));

    let mut result = walk::merge(base, applied, ty);
    restore_unowned_metadata(&mut result, base, applied);
    if let Some(previous) = &previous {
        result = prune(result, &previous.fields, &applier.fields, &others, ty);
    }
    // Remove `managedFields` for now. The new entries are written at the end.
    entries::put(&mut result, Vec::new());

    let changes = Changes::of_values(live, &result, ty, writer.scope)
        .ok_or_else(|| ApplyError::Malformed("the object is nested too deeply".into()))?;
    let changed = changes.written();
    let conflicts: Vec<(usize, FieldSet)> = others
        .iter()
        .enumerate()
        .map(|(index, other)| (index, other.fields.intersection(&changed)))
        .filter(|(_, conflicting)| !conflicting.is_empty())
        .collect();
    if !conflicts.is_empty() && !force {
        // kubectl may take over the fields that it set with client-side apply.
        let allowed = last_applied::owned(base, ty, writer);
        let refused = conflicts
            .iter()
            .map(|(index, conflicting)| (*index, conflicting.clone().minus(&allowed)));
        let refused: Vec<(usize, FieldSet)> = refused
            .filter(|(_, conflicting)| !conflicting.is_empty())
            .collect();
        if !refused.is_empty() {
            return Err(conflict_error(&others, &refused));
        }
    }
    for (index, conflicting) in &conflicts {
        others[*index].fields.subtract(conflicting);
    }
    let removed = changes.removed();
    for other in &mut others {
        other.fields.subtract(&removed);
    }
    others.push(applier);
    entries::put(&mut result, entries::encode(others));
    Ok(result)
}

/// Undoes an applied `null` in metadata such as `creationTimestamp`, which no manager can own.
/// kubectl prints `creationTimestamp: null` in manifests, and applying such a manifest must not
/// clear the live value.
fn restore_unowned_metadata(result: &mut Value, base: &Value, applied: &Value) {
    let Some(metadata) = result.get_mut("metadata").and_then(Value::as_object_mut) else {
        return;
    };
    for key in UNOWNED_METADATA {
        if applied["metadata"].get(key).is_some_and(Value::is_null) {
            match base["metadata"].get(key) {
                Some(live) => metadata.insert((*key).to_owned(), live.clone()),
                None => metadata.remove(*key),
            };
        }
    }
}

/// The `managedFields` entries of the live object. If it has none, all its fields are assigned to
/// [`BEFORE_FIRST_APPLY`].
fn managers(live: Option<&Value>, ty: TypeRef<'_>, writer: &Writer<'_>) -> Vec<Entry> {
    let Some(live) = live else { return Vec::new() };
    let managers = entries::decode(entries::of(live)).unwrap_or_default();
    if !managers.is_empty() {
        return managers;
    }
    let changes = Changes::of_values(None, live, ty, writer.scope);
    let fields = changes.unwrap_or_default().written();
    vec![Entry::new(
        &Writer {
            manager: BEFORE_FIRST_APPLY,
            ..*writer
        },
        false,
        fields,
    )]
}

/// Removes the fields that the manager no longer sends, which are those in `previous` but not in
/// `applied`. A field that another manager owns is kept.
fn prune(
    merged: Value,
    previous: &FieldSet,
    applied: &FieldSet,
    others: &[Entry],
    ty: TypeRef<'_>,
) -> Value {
    if previous.clone().minus(applied).is_empty() {
        return merged;
    }
    // The sets include the parents of their fields, so that a struct is removed together with its
    // last field.
    let with_parents = |set: &FieldSet| walk::with_parent_fields(set, ty);
    let fields = |value: &Value| with_parents(&walk::field_set(value, ty));
    let without =
        |to_remove: &FieldSet| walk::remove(&merged, to_remove, ty).unwrap_or_else(|| json!({}));

    let merged_fields = fields(&merged);
    let mut previous = with_parents(previous);
    // `metadata` itself must never be removed, even with its last owned field. `metadata` also
    // holds fields without an owner, such as `resourceVersion` and some finalizers.
    if let Some(metadata) = previous.children.get_mut("f:metadata") {
        metadata.is_member = false;
    }
    let mut owned = applied.clone();
    for other in others {
        owned.union(&other.fields);
    }
    // As in Kubernetes, there are three steps. First, remove all previously applied fields. Second,
    // restore those that some manager still owns. Third, restore the fields that were not applied
    // previously, and were only lost together with a parent.
    let pruned = without(&previous);
    let pruned = without(
        &merged_fields
            .clone()
            .minus(&fields(&pruned))
            .minus(&with_parents(&owned)),
    );
    without(
        &merged_fields
            .minus(&fields(&pruned))
            .intersection(&previous),
    )
}

fn conflict_error(others: &[Entry], conflicts: &[(usize, FieldSet)]) -> ApplyError {
    let mut by_manager: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (index, conflicting) in conflicts.iter().take(MAX_NAMED_MANAGERS) {
        by_manager
            .entry(describe_manager(&others[*index]))
            .or_default()
            .extend(conflicting.paths());
    }
    let causes: Vec<ConflictCause> = by_manager
        .iter()
        .flat_map(|(manager, fields)| {
            fields.iter().map(move |field| ConflictCause {
                message: format!("conflict with {manager}"),
                field: field.clone(),
            })
        })
        .collect();
    let message = match causes.as_slice() {
        [only] => format!(
            "Apply failed with 1 conflict: {}: {}",
            only.message, only.field
        ),
        many => {
            let mut lines = Vec::new();
            for (manager, fields) in &by_manager {
                lines.push(format!("conflicts with {manager}:"));
                lines.extend(fields.iter().map(|field| format!("- {field}")));
            }
            format!(
                "Apply failed with {} conflicts: {}",
                many.len(),
                lines.join("\n")
            )
        }
    };
    ApplyError::Conflict { message, causes }
}

/// Describes a manager for a conflict message, such as `"one" with subresource "status" using v1`.
fn describe_manager(entry: &Entry) -> String {
    let mut name = format!("{:?}", entry.manager);
    if !entry.subresource.is_empty() {
        name.push_str(&format!(" with subresource {:?}", entry.subresource));
    }
    if !entry.is_apply {
        name.push_str(&format!(" using {}", entry.api_version));
    }
    caravel_api::field::abbreviated(&name).into_owned()
}
