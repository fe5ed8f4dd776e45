//! What is to be done about owners, where the owner or the dependent lies in an extension server. Pure.
//!
//! Follows `pkg/controller/garbagecollector`. An owner counts as gone only if it was looked for and not found.

use caravel_api::ObjectMetaExt;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde_json::{Value, json};
use std::collections::BTreeSet;

const FOREGROUND: &str = "foregroundDeletion";
const ORPHAN: &str = "orphan";

/// An object of an extension server, or a stored one whose owner is there.
pub(super) struct GcObject {
    pub path: String,
    pub meta: ObjectMeta,
    pub is_remote: bool,
}

/// A write of the garbage collector, valid only for the object as it was listed.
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

    /// Our own objects' finalizers are the garbage controller's.
    fn waits_with(&self, finalizer: &str) -> bool {
        let is_dying = self.is_remote && self.meta.deletion_timestamp.is_some();
        is_dying && self.finalizers().iter().any(|own| own == finalizer)
    }

    fn patch(&self, field: &str, value: Value) -> GcAction {
        GcAction::Patch {
            path: self.path.clone(),
            patch: json!({"metadata": {"resourceVersion": self.meta.resource_version, field: value}}),
        }
    }

    /// Takes owners off; nothing if it has none of them.
    pub fn disown(&self, leaves: impl Fn(&str) -> bool) -> Option<GcAction> {
        let kept: Vec<_> = self
            .owners()
            .iter()
            .filter(|owner| !leaves(&owner.uid))
            .collect();
        (kept.len() < self.owners().len()).then(|| self.patch("ownerReferences", json!(kept)))
    }
}

/// `gone`: uids of owners that are not there. `complete`: every extension server was listed, so no dependent is unseen.
pub(super) fn chores(held: &[GcObject], gone: &BTreeSet<String>, complete: bool) -> Vec<GcAction> {
    let waiting = |finalizer| -> BTreeSet<&str> {
        let all = held.iter().filter(|one| one.waits_with(finalizer));
        all.map(GcObject::uid).collect()
    };
    let (orphaning, foreground) = (waiting(ORPHAN), waiting(FOREGROUND));
    let is_dead =
        |uid: &str| gone.contains(uid) || foreground.contains(uid) && !orphaning.contains(uid);
    let holding: BTreeSet<&str> = held
        .iter()
        .flat_map(GcObject::owners)
        .filter(|owner| orphaning.contains(&*owner.uid) || owner.block_owner_deletion == Some(true))
        .map(|owner| &*owner.uid)
        .collect();
    let chore = |one: &GcObject| {
        let owners = one.owners();
        if one.meta.deletion_timestamp.is_none()
            && !owners.is_empty()
            && owners.iter().all(|owner| is_dead(&owner.uid))
        {
            return Some(GcAction::Delete {
                path: one.path.clone(),
                preconditions: json!({"uid": one.meta.uid, "resourceVersion": one.meta.resource_version}),
            });
        }
        let lives = one.meta.deletion_timestamp.is_none();
        let disowned = one.disown(|uid| orphaning.contains(uid) || lives && is_dead(uid));
        let waits = one.waits_with(ORPHAN) || one.waits_with(FOREGROUND);
        disowned.or_else(|| {
            let rest = one
                .finalizers()
                .iter()
                .filter(|own| ![ORPHAN, FOREGROUND].contains(&own.as_str()));
            (waits && complete && !holding.contains(one.uid()))
                .then(|| one.patch("finalizers", json!(rest.collect::<Vec<_>>())))
        })
    };
    held.iter().filter_map(chore).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `uid[:finalizer while it is deleted][<owner,...]`
    fn held(text: &str) -> GcObject {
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
    fn only_what_has_no_living_or_unknown_owner_is_deleted() {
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
            let all: Vec<GcObject> = objects.split(' ').map(held).collect();
            let lines = chores(&all, &["gone".to_owned()].into(), complete)
                .into_iter()
                .map(|chore| match chore {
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
