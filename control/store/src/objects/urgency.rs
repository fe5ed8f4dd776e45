//! Decides which transactions may use the *reserve*, the space that a store keeps for a full disk.
//!
//! Deleting a pod and its claim is how an administrator frees a disk. That takes more than the
//! removal of two keys: the objects are marked, their finalizers are removed, and the volume is
//! released. The leader classifies a transaction by its content, because a follower forwards
//! nothing else.

use caravel_api::{Encoded, Key};

use crate::objects::state::State;
use crate::objects::txn::{Change, Txn};

/// The most bytes by which an urgent change may enlarge an object.
const MAX_GROWTH: usize = 16 << 10;
/// The most bytes that an urgent transaction may take in the log.
const MAX_LOG_BYTES: usize = 2 << 20;

/// The records without which a server cannot start, or a stolen machine cannot be locked out.
const VITAL_RECORDS: &[&str] = &[
    "/registry/caravel/servers/",
    "/registry/caravel/settings/",
    "/registry/caravel/revocations/",
];
/// The kinds that are updated as a part of another object's deletion or eviction.
const UPDATED_BY_DELETIONS: &[&str] = &[
    "/registry/core/persistentvolumes/",
    "/registry/core/resourcequotas/",
    "/registry/policy/poddisruptionbudgets/",
];
/// The kinds whose updates report that a pod has stopped, and release its finalizers and volumes.
const FOLLOW_UPS: &[&str] = &[
    "/registry/core/pods/",
    "/registry/core/nodes/",
    "/registry/core/endpoints/",
    "/registry/discovery.k8s.io/endpointslices/",
    "/registry/batch/jobs/",
];

/// How much of the reserve a transaction may use, from none to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    Ordinary,
    /// An update that some deletions wait for. Such updates also happen all the time, so they must
    /// not use up the space for deletions.
    FollowUp,
    Deletion,
}

impl Urgency {
    /// The urgency of the least urgent change in `txn`.
    pub fn of(txn: &Txn, state: &State) -> Self {
        if txn.log_bytes() > MAX_LOG_BYTES {
            return Self::Ordinary;
        }
        let each = txn.changes.iter().map(|change| of_change(change, state));
        each.min().unwrap_or(Self::Ordinary)
    }
}

fn of_change(change: &Change, state: &State) -> Urgency {
    match change {
        Change::Delete { .. } | Change::Check { .. } => Urgency::Deletion,
        Change::Put { key, object, .. } => of_put(key, object, state),
        Change::Splice { key, at, splice } => {
            let Some(old) = state.get(key).filter(|old| old.revision == *at) else {
                // The writer must get the conflict, so that it retries with the current object.
                return if splice.middle.len() <= MAX_GROWTH {
                    Urgency::Deletion
                } else {
                    Urgency::Ordinary
                };
            };
            match splice.onto(&old.json).map(Encoded::new) {
                Some(Ok(object)) => of_put(key, &object, state),
                _ => Urgency::Ordinary,
            }
        }
    }
}

fn of_put(key: &Key, object: &Encoded, state: &State) -> Urgency {
    let is_in = |prefixes: &[&str]| prefixes.iter().any(|prefix| key.starts_with(prefix));
    if is_in(VITAL_RECORDS) {
        return Urgency::Deletion;
    }
    let is_small_update = state
        .get(key)
        .is_some_and(|old| object.json.len() <= old.json.len() + MAX_GROWTH);
    if !is_small_update {
        Urgency::Ordinary
    } else if object.meta.is_terminating() || is_in(UPDATED_BY_DELETIONS) {
        Urgency::Deletion
    } else if is_in(FOLLOW_UPS) {
        Urgency::FollowUp
    } else {
        Urgency::Ordinary
    }
}

#[cfg(test)]
mod tests {
    use super::Urgency::{Deletion, FollowUp, Ordinary};
    use super::*;
    use crate::objects::txn::Expect;

    const MARKED: &str = r#","deletionTimestamp":"2030-01-01T00:00:00Z""#;

    fn object(metadata: &str, data_bytes: usize) -> Encoded {
        let data = "d".repeat(data_bytes);
        Encoded::new(format!(
            r#"{{"metadata":{{"name":"a"{metadata}}},"data":"{data}"}}"#
        ))
        .unwrap()
    }

    #[test]
    fn only_deletions_and_the_updates_that_they_need_are_urgent() {
        // Columns: the kind, whether the object exists, its new metadata and size, and the result.
        for (kind, exists, metadata, bytes, expected) in [
            ("core/configmaps", false, "", 500, Ordinary),
            ("core/configmaps", true, "", 501, Ordinary),
            ("core/configmaps", true, MARKED, 500, Deletion),
            ("core/configmaps", true, MARKED, 50_000, Ordinary),
            ("core/persistentvolumes", true, "", 501, Deletion),
            ("core/pods", false, "", 500, Ordinary),
            ("core/pods", true, "", 501, FollowUp),
            ("coordination.k8s.io/leases", true, "", 501, Ordinary),
            ("caravel/servers", false, "", 500, Deletion),
        ] {
            let key = Key::from(format!("/registry/{kind}/a"));
            let (mut state, new) = (State::default(), object(metadata, bytes));
            let txn = if exists {
                let old = Txn::create(key.clone(), object("", 500));
                let revision = state.apply(&old, &mut Vec::new()).unwrap().revision;
                Txn::update(key.clone(), revision, new)
            } else {
                Txn::create(key.clone(), new)
            };
            assert_eq!(Urgency::of(&txn, &state), expected, "{kind} {metadata}");
            // A follower forwards an update as a splice. A deletion beside it changes nothing.
            let expect = Expect::Any;
            let forwarded = state.splice(txn).with(Change::Delete { key, expect });
            assert_eq!(
                Urgency::of(&forwarded, &state),
                expected,
                "{kind} {metadata}"
            );
        }
    }
}
