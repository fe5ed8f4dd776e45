//! Selects the pod to evict. Pure.
//!
//! As upstream: pods that use more than they requested go first, then those of lower priority, then those that exceed their
//! request most. Inodes and process IDs have no requests, so there priority and usage decide.

use std::cmp::Reverse;

use caravel_node_state::pods::is_static;
use caravel_pod::spec::CRITICAL;

pub(super) struct Candidate {
    pub uid: String,
    pub priority: i32,
    pub used: i64,
    pub requested: i64,
}

/// Critical and static pods stay, and so do those that would free nothing.
pub(super) fn first(all: Vec<Candidate>) -> Option<Candidate> {
    let may_go = all
        .into_iter()
        .filter(|one| one.priority < CRITICAL && !is_static(&one.uid) && one.used > 0);
    may_go.min_by_key(|one| {
        (
            one.used <= one.requested,
            one.priority,
            Reverse(one.used - one.requested),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_goes_first() {
        let of_manifest = "0123456789abcdef0123456789abcdef";
        for (pods, expected) in [
            (
                vec![("within", 0, 90, 100), ("above", 5, 2, 1)],
                Some("above"),
            ),
            (vec![("high", 5, 900, 0), ("low", 0, 1, 0)], Some("low")),
            (
                vec![("little", 0, 110, 100), ("much", 0, 50, 0)],
                Some("much"),
            ),
            (
                vec![
                    ("critical", CRITICAL, 9, 0),
                    (of_manifest, 0, 9, 0),
                    ("idle", 0, 0, 0),
                ],
                None,
            ),
        ] {
            let candidate = |(uid, priority, used, requested): (&str, i32, i64, i64)| Candidate {
                uid: uid.to_owned(),
                priority,
                used,
                requested,
            };
            let chosen = first(pods.into_iter().map(candidate).collect());
            assert_eq!(chosen.map(|one| one.uid).as_deref(), expected);
        }
    }
}
