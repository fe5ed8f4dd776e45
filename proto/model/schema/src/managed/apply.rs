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
    let live_or_empty = live.unwrap_or(&empty);
    let mut others = live_entries(live, ty, writer);

    // 1. Build the manager's new entry, and take its previous entry out of the list.
    let mut fields = walk::field_set(applied, ty);
    fields.restrict_to(writer.scope);
    let is_apply = true;
    let new_entry = Entry::new(writer, is_apply, fields);
    let previous_entry = take_previous_entry(&mut others, &new_entry);

    // 2. Merge the objects, and remove the fields that the manager no longer sends.
    let mut result = walk::merge(live_or_empty, applied, ty);
    restore_unowned_metadata(&mut result, live_or_empty, applied);
    if let Some(previous) = &previous_entry {
        result = prune(result, &previous.fields, &new_entry.fields, &others, ty);
    }
    // Remove `managedFields` for now. The new entries are written at the end.
    entries::put(&mut result, Vec::new());

    // 3. Fail if the write changes another manager's fields, unless it is forced.
    let changes = Changes::of_values(live, &result, ty, writer.scope)
        .ok_or_else(|| ApplyError::Malformed("the object is nested too deeply".into()))?;
    let conflicts = find_conflicts(&others, &changes.written());
    if !conflicts.is_empty() && !force {
        // kubectl may take over the fields that it set with client-side apply.
        let allowed = last_applied::owned(live_or_empty, ty, writer);
        let refused = conflicts_except(&conflicts, &allowed);
        if !refused.is_empty() {
            return Err(conflict_error(&others, &refused));
        }
    }

    // 4. The other managers lose the conflicting fields and the removed ones.
    for conflict in &conflicts {
        others[conflict.owner].fields.subtract(&conflict.fields);
    }
    let removed = changes.removed();
    for other in &mut others {
        other.fields.subtract(&removed);
    }
    others.push(new_entry);
    entries::put(&mut result, entries::encode(others));
    Ok(result)
}

/// The `managedFields` entries of the live object. If it has none, all its fields are assigned to
/// [`BEFORE_FIRST_APPLY`].
fn live_entries(live: Option<&Value>, ty: TypeRef<'_>, writer: &Writer<'_>) -> Vec<Entry> {
    let Some(live) = live else { return Vec::new() };
    let stored = entries::decode(entries::of(live)).unwrap_or_default();
    if !stored.is_empty() {
        return stored;
    }
    // Creating the object would write all of its fields.
    let creation = Changes::of_values(None, live, ty, writer.scope);
    let all_fields = creation.unwrap_or_default().written();
    let first_writer = Writer {
        manager: BEFORE_FIRST_APPLY,
        ..*writer
    };
    let is_apply = false;
    vec![Entry::new(&first_writer, is_apply, all_fields)]
}

/// Removes the entry that `new_entry` replaces from `list`, and returns it.
fn take_previous_entry(list: &mut Vec<Entry>, new_entry: &Entry) -> Option<Entry> {
    let identity = new_entry.identity();
    let index = list.iter().position(|entry| entry.identity() == identity)?;
    Some(list.remove(index))
}

/// Undoes an applied `null` in metadata such as `creationTimestamp`, which no manager can own.
/// kubectl prints `creationTimestamp: null` in manifests, and applying such a manifest must not
/// clear the live value.
fn restore_unowned_metadata(result: &mut Value, live: &Value, applied: &Value) {
    let Some(metadata) = result.get_mut("metadata").and_then(Value::as_object_mut) else {
        return;
    };
    for key in UNOWNED_METADATA {
        if applied["metadata"].get(key).is_some_and(Value::is_null) {
            match live["metadata"].get(key) {
                Some(value) => metadata.insert((*key).to_owned(), value.clone()),
                None => metadata.remove(*key),
            };
        }
    }
}

/// Removes the fields that the manager no longer sends, which are those in `previous` but not in
/// `now_applied`. A field that another manager owns is kept, unless its list item is removed.
///
/// Removing a field also removes its children. So, as in Kubernetes, two trial removals on copies
/// of the object show what would vanish. Suppose that the manager had applied the containers `web`
/// (with `image` and `tty`) and `log` (with `image`), and now applies only `web` with its `image`:
///
/// ```text
/// field                owner now        in trial 1  unowned  in trial 2  in the result
/// web.image            this manager     vanishes    no       stays       stays
/// web.tty              none             vanishes    yes      vanishes    is removed
/// web.imagePullPolicy  none (default)   vanishes    yes      vanishes    stays
/// log                  none             vanishes    yes      vanishes    is removed
/// log.image            another manager  vanishes    no       vanishes    is removed with log
/// ```
fn prune(
    merged: Value,
    previous: &FieldSet,
    now_applied: &FieldSet,
    others: &[Entry],
    ty: TypeRef<'_>,
) -> Value {
    if previous.clone().minus(now_applied).is_empty() {
        return merged;
    }
    // The sets include the parents of their fields, so that a struct is removed together with its
    // last field.
    let with_parents = |set: &FieldSet| walk::with_parent_fields(set, ty);
    let fields_of = |value: &Value| with_parents(&walk::field_set(value, ty));
    let merged_without =
        |to_remove: &FieldSet| walk::remove(&merged, to_remove, ty).unwrap_or_else(|| json!({}));
    let merged_fields = fields_of(&merged);

    let mut previously_applied = with_parents(previous);
    // `metadata` must never be removed as a whole, because it also has fields without an owner,
    // such as `resourceVersion`. So take it out of the set, but leave its children in.
    if let Some(metadata) = previously_applied.children.get_mut("f:metadata") {
        metadata.is_member = false;
    }
    let mut still_owned = now_applied.clone();
    for other in others {
        still_owned.union(&other.fields);
    }

    // Trial 1 removes everything that the manager applied last time.
    let without_previous = merged_without(&previously_applied);
    let vanishes_with_previous = merged_fields.clone().minus(&fields_of(&without_previous));
    // Trial 2 removes only those of the vanished fields that have no owner now.
    let unowned = vanishes_with_previous.minus(&with_parents(&still_owned));
    let without_unowned = merged_without(&unowned);
    let vanishes_with_unowned = merged_fields.minus(&fields_of(&without_unowned));
    // Remove only what the manager had applied. A default must stay if its parent stays.
    merged_without(&vanishes_with_unowned.intersection(&previously_applied))
}

/// The fields of one other manager that the write changes.
struct Conflict {
    /// The index of that manager's entry in `others`.
    owner: usize,
    fields: FieldSet,
}

fn find_conflicts(others: &[Entry], written: &FieldSet) -> Vec<Conflict> {
    let mut conflicts = Vec::new();
    for (owner, entry) in others.iter().enumerate() {
        let fields = entry.fields.intersection(written);
        if !fields.is_empty() {
            conflicts.push(Conflict { owner, fields });
        }
    }
    conflicts
}

/// Returns the conflicts that remain if the `allowed` fields do not count.
fn conflicts_except(conflicts: &[Conflict], allowed: &FieldSet) -> Vec<Conflict> {
    conflicts
        .iter()
        .map(|conflict| Conflict {
            owner: conflict.owner,
            fields: conflict.fields.clone().minus(allowed),
        })
        .filter(|conflict| !conflict.fields.is_empty())
        .collect()
}

fn conflict_error(others: &[Entry], conflicts: &[Conflict]) -> ApplyError {
    let mut by_manager: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for conflict in conflicts.iter().take(MAX_NAMED_MANAGERS) {
        by_manager
            .entry(describe_manager(&others[conflict.owner]))
            .or_default()
            .extend(conflict.fields.paths());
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
