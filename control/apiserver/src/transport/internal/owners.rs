//! Plans garbage collection where the owner or the dependent is stored in an extension (aggregated)
//! API server. It does no I/O.
//!
//! Follows `pkg/controller/garbagecollector`. An owner counts as deleted only if a lookup has confirmed that.

use caravel_api::ObjectMetaExt;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde_json::{Value, json};
use std::collections::BTreeSet;

const FOREGROUND: &str = "foregroundDeletion";
const ORPHAN: &str = "orphan";

/// An object in an extension server, in which case `is_remote` is true, or an object in the
/// cluster's own store whose owner is in an extension server.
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

/// Plans the writes for `objects`. `gone` has the UIDs of deleted owners. `complete` means that every extension server was
/// listed, so that all dependents are known.
pub(super) fn plan(objects: &[GcObject], gone: &BTreeSet<String>, complete: bool) -> Vec<GcAction> {
    let terminating_with = |finalizer| -> BTreeSet<&str> {
        let all = objects
            .iter()
            .filter(|object| object.is_terminating_with(finalizer));
        all.map(GcObject::uid).collect()
    };
    let (orphaning, foreground) = (terminating_with(ORPHAN), terminating_with(FOREGROUND));
    // The dependents of an owner are collected once it is deleted, or is being deleted in the
    // foreground.
    let is_owner_deleted =
        |uid: &str| gone.contains(uid) || foreground.contains(uid) && !orphaning.contains(uid);
    // The owners that must keep their finalizer, because a dependent still refers to them.
    let blocked_owners: BTreeSet<&str> = objects
        .iter()
        .flat_map(GcObject::owners)
        .filter(|owner| orphaning.contains(&*owner.uid) || owner.block_owner_deletion == Some(true))
        .map(|owner| &*owner.uid)
        .collect();
    let action_for = |object: &GcObject| {
        let owners = object.owners();
        if object.meta.deletion_timestamp.is_none()
            && !owners.is_empty()
            && owners.iter().all(|owner| is_owner_deleted(&owner.uid))
        {
            return Some(GcAction::Delete {
                path: object.path.clone(),
                preconditions: json!({"uid": object.meta.uid, "resourceVersion": object.meta.resource_version}),
            });
        }
        let is_live = object.meta.deletion_timestamp.is_none();
        let disowned =
            object.disown(|uid| orphaning.contains(uid) || is_live && is_owner_deleted(uid));
        let waits_for_dependents =
            object.is_terminating_with(ORPHAN) || object.is_terminating_with(FOREGROUND);
        disowned.or_else(|| {
            let other_finalizers = object
                .finalizers()
                .iter()
                .filter(|own| ![ORPHAN, FOREGROUND].contains(&own.as_str()));
            (waits_for_dependents && complete && !blocked_owners.contains(object.uid()))
                .then(|| object.patch("finalizers", json!(other_finalizers.collect::<Vec<_>>())))
        })
    };
    objects.iter().filter_map(action_for).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `UID[:FINALIZER][<OWNER,...]`. An object with a finalizer is terminating. For
    /// example, `b:orphan<a` is terminating, has the finalizer `orphan`, and is owned by `a`.
    fn parse_object(text: &str) -> GcObject {
        let (own, owners) = text.split_once('<').unwrap_or((text, ""));
        let (uid, finalizer) = own.split_once(':').unwrap_or((own, ""));
        let owners = owners.split(',').filter(|uid| !uid.is_empty());
        let owners: Vec<_> = owners
            .map(|uid| json!({"apiVersion": "e/v1", "kind": "K", "name": uid, "uid": uid, "blockOwnerDeletion": true}))
            .collect();
        let mut meta = json!({"uid": uid, "ownerReferences": owners});
        if !finalizer.is_empty() {
            meta["finalizers"] = json!([finalizer]);
            meta["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        }
        GcObject {
            path: uid.to_owned(),
            meta: serde_json::from_value(meta).unwrap(),
            is_remote: true,
        }
    }

    #[test]
    fn an_object_is_deleted_only_if_all_its_owners_are_confirmed_deleted() {
        // Only the owner `gone` is confirmed to be deleted. The expected action `b owners a` is a
        // patch that leaves `a` as the only owner of `b`. The action `a finalizers` removes the
        // garbage collector's finalizers from `a`.
        for (objects, complete, expected) in [
            ("a b<a c<unknown", true, ""),
            ("b<gone", true, "delete b"),
            ("a b<a,gone", true, "b owners a"),
            ("b<unknown,gone", true, "b owners unknown"),
            ("a:orphan b<a", true, "b owners"),
            ("a:orphan b", true, "a finalizers"),
            ("a:orphan b", false, ""),
            ("a:foregroundDeletion b<a", true, "delete b"),
            ("a:foregroundDeletion b:other<a", true, ""),
            ("a:foregroundDeletion", true, "a finalizers"),
            ("a:other b<a", true, ""),
        ] {
            let all: Vec<GcObject> = objects.split(' ').map(parse_object).collect();
            let lines = plan(&all, &["gone".to_owned()].into(), complete)
                .into_iter()
                .map(|action| match action {
                    GcAction::Delete { path, .. } => format!("delete {path}"),
                    GcAction::Patch { path, patch } => match patch["metadata"]["ownerReferences"]
                        .as_array()
                    {
                        None => format!("{path} finalizers"),
                        Some(kept) => kept.iter().fold(format!("{path} owners"), |line, owner| {
                            line + " " + owner["uid"].as_str().unwrap()
                        }),
                    },
                });
            assert_eq!(lines.collect::<Vec<_>>().join("; "), expected, "{objects}");
        }
    }
}
