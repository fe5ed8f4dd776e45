//! Plans garbage collection where the owner or the dependent is stored in an extension (aggregated)
//! API server. It does no I/O.
//!
//! Follows `pkg/controller/garbagecollector`. An owner counts as deleted only if a lookup has
//! confirmed that.

use caravel_api::ObjectMetaExt;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde_json::{Value, json};
use std::collections::BTreeSet;

const FOREGROUND: &str = "foregroundDeletion";
const ORPHAN: &str = "orphan";

/// An object in an extension server (`is_remote`), or a local object with an owner in one.
pub(super) struct GcObject {
    pub path: String,
    pub meta: ObjectMeta,
    pub is_remote: bool,
}

/// A write of the garbage collector. Its precondition makes it fail if the object has changed since
/// it was listed.
#[derive(Debug, PartialEq)]
pub(super) enum GcAction {
    Delete { path: String, preconditions: Value },
    Patch { path: String, patch: Value },
}

impl GcObject {
    pub fn uid(&self) -> &str {
        self.meta.uid()
    }

    pub fn owners(&self) -> &[OwnerReference] {
        self.meta.owner_references.as_deref().unwrap_or_default()
    }

    fn finalizers(&self) -> &[String] {
        self.meta.finalizers.as_deref().unwrap_or_default()
    }

    /// Whether this is a terminating remote object with `finalizer`. The finalizers of objects in
    /// the cluster's own store are left to the garbage collector controller.
    fn is_terminating_with(&self, finalizer: &str) -> bool {
        let is_terminating = self.is_remote && self.meta.deletion_timestamp.is_some();
        is_terminating && self.finalizers().iter().any(|own| own == finalizer)
    }

    fn patch(&self, field: &str, value: Value) -> GcAction {
        GcAction::Patch {
            path: self.path.clone(),
            patch: json!({"metadata": {"resourceVersion": self.meta.resource_version, field: value}}),
        }
    }

    /// A patch that removes the finalizers `orphan` and `foregroundDeletion`.
    fn without_gc_finalizers(&self) -> GcAction {
        let is_other = |finalizer: &&String| ![ORPHAN, FOREGROUND].contains(&finalizer.as_str());
        let kept: Vec<_> = self.finalizers().iter().filter(is_other).collect();
        self.patch("finalizers", json!(kept))
    }

    /// A patch that removes the owner references whose UID `should_remove` selects, or `None` if it
    /// selects none.
    pub fn disown(&self, should_remove: impl Fn(&str) -> bool) -> Option<GcAction> {
        let kept: Vec<_> = self
            .owners()
            .iter()
            .filter(|owner| !should_remove(&owner.uid))
            .collect();
        (kept.len() < self.owners().len()).then(|| self.patch("ownerReferences", json!(kept)))
    }
}

/// Plans the writes for `objects`. `knows_all_dependents` is false if an extension server could not
/// be listed.
///
/// Each object gets at most one action, which is the first of these that applies:
///
/// 1. A live object whose owners are all deleted is deleted too.
/// 2. An object loses its references to owners that orphan their dependents. A live object also
///    loses its references to deleted owners.
/// 3. A terminating owner loses the finalizers `orphan` and `foregroundDeletion`, once no dependent
///    blocks it.
pub(super) fn plan(
    objects: &[GcObject],
    deleted_uids: &BTreeSet<String>,
    knows_all_dependents: bool,
) -> Vec<GcAction> {
    let terminating_with = |finalizer| -> BTreeSet<&str> {
        let all = objects
            .iter()
            .filter(|object| object.is_terminating_with(finalizer));
        all.map(GcObject::uid).collect()
    };
    let (orphaning, foreground) = (terminating_with(ORPHAN), terminating_with(FOREGROUND));
    // An owner that is being deleted in the foreground counts as deleted, because its dependents
    // must be deleted first.
    let is_owner_deleted = |uid: &str| {
        deleted_uids.contains(uid) || (foreground.contains(uid) && !orphaning.contains(uid))
    };
    // The owners that must keep their finalizer, because a dependent still refers to them.
    let blocked_owners: BTreeSet<&str> = objects
        .iter()
        .flat_map(GcObject::owners)
        .filter(|owner| orphaning.contains(&*owner.uid) || owner.block_owner_deletion == Some(true))
        .map(|owner| &*owner.uid)
        .collect();
    let action_for = |object: &GcObject| {
        let owners = object.owners();
        let is_live = object.meta.deletion_timestamp.is_none();
        let has_only_deleted_owners =
            !owners.is_empty() && owners.iter().all(|owner| is_owner_deleted(&owner.uid));
        if is_live && has_only_deleted_owners {
            return Some(GcAction::Delete {
                path: object.path.clone(),
                preconditions: json!({"uid": object.meta.uid, "resourceVersion": object.meta.resource_version}),
            });
        }
        let disowned =
            object.disown(|uid| orphaning.contains(uid) || (is_live && is_owner_deleted(uid)));
        if disowned.is_some() {
            return disowned;
        }
        let waits_for_dependents =
            object.is_terminating_with(ORPHAN) || object.is_terminating_with(FOREGROUND);
        let is_unblocked = knows_all_dependents && !blocked_owners.contains(object.uid());
        if waits_for_dependents && is_unblocked {
            return Some(object.without_gc_finalizers());
        }
        None
    };
    objects.iter().filter_map(action_for).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn live(uid: &str, owners: &[&str]) -> GcObject {
        let owners: Vec<_> = owners
            .iter()
            .map(|uid| json!({"apiVersion": "e/v1", "kind": "K", "name": uid, "uid": uid, "blockOwnerDeletion": true}))
            .collect();
        gc_object(uid, json!({"uid": uid, "ownerReferences": owners}))
    }

    fn terminating(finalizer: &str, original: GcObject) -> GcObject {
        let mut meta = json!(original.meta);
        meta["finalizers"] = json!([finalizer]);
        meta["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        gc_object(original.uid(), meta)
    }

    fn gc_object(uid: &str, meta: Value) -> GcObject {
        GcObject {
            path: uid.to_owned(),
            meta: serde_json::from_value(meta).unwrap(),
            is_remote: true,
        }
    }

    fn describe(action: GcAction) -> String {
        match action {
            GcAction::Delete { path, .. } => format!("delete {path}"),
            GcAction::Patch { path, patch } => {
                match patch["metadata"]["ownerReferences"].as_array() {
                    None => format!("remove the finalizers of {path}"),
                    Some(kept) => {
                        let uids =
                            Vec::from_iter(kept.iter().map(|owner| owner["uid"].as_str().unwrap()));
                        format!("set the owners of {path} to [{}]", uids.join(", "))
                    }
                }
            }
        }
    }

    #[test]
    fn an_object_is_deleted_only_if_all_its_owners_are_confirmed_deleted() {
        // Only the owner `gone` is confirmed to be deleted.
        let deleted_uids = BTreeSet::from(["gone".to_owned()]);
        let a = || live("a", &[]);
        let b_owned_by = |owners: &[&str]| live("b", owners);
        let (all_listed, partly_listed) = (true, false);
        #[rustfmt::skip] // a table
        let cases = [
            (vec![a(), b_owned_by(&["a"]), live("c", &["unknown"])], all_listed, ""),
            (vec![b_owned_by(&["gone"])], all_listed, "delete b"),
            (vec![a(), b_owned_by(&["a", "gone"])], all_listed, "set the owners of b to [a]"),
            (vec![b_owned_by(&["unknown", "gone"])], all_listed, "set the owners of b to [unknown]"),
            (vec![terminating(ORPHAN, a()), b_owned_by(&["a"])], all_listed, "set the owners of b to []"),
            (vec![terminating(ORPHAN, a()), b_owned_by(&[])], all_listed, "remove the finalizers of a"),
            // The server that was not listed may have further dependents.
            (vec![terminating(ORPHAN, a()), b_owned_by(&[])], partly_listed, ""),
            (vec![terminating(FOREGROUND, a()), b_owned_by(&["a"])], all_listed, "delete b"),
            // `b` is already terminating, and still blocks `a`.
            (vec![terminating(FOREGROUND, a()), terminating("other", b_owned_by(&["a"]))], all_listed, ""),
            (vec![terminating(FOREGROUND, a())], all_listed, "remove the finalizers of a"),
            (vec![terminating("other", a()), b_owned_by(&["a"])], all_listed, ""),
        ];
        for (row, (objects, knows_all_dependents, expected)) in cases.into_iter().enumerate() {
            let actions = plan(&objects, &deleted_uids, knows_all_dependents);
            let lines = Vec::from_iter(actions.into_iter().map(describe));
            assert_eq!(lines.join("; "), expected, "row {row}");
        }
    }
}
