//! Limits how often a workload replaces pods that keep failing, as on a node that evicts or rejects
//! each new one.
//!
//! The first replacement is immediate. The delays between further replacements are 1 s, 2 s, 4 s
//! and so on. Upstream does this only for DaemonSets (`failedPodsBackoff`).
//!
//! The attempts are counted in `Plan::counters`, which each reconcile of a workload passes to the
//! next. The counts are kept only in memory, so a new leader starts over.

use std::collections::BTreeMap;
use std::time::Duration;

use caravel_api::time;
use jiff::Timestamp;

use crate::engine::controller::ReconcileContext;
use crate::engine::writes::action::{Attempts, Plan};

#[derive(Clone, Copy)]
pub struct Backoff {
    longest_seconds: i64,
}

/// The back-off of ReplicaSets and StatefulSets. Its limit is the same as that of
/// `CrashLoopBackOff`.
pub const REPLICAS: Backoff = Backoff {
    longest_seconds: 300,
};
/// The back-off of DaemonSets.
pub const DAEMONS: Backoff = Backoff {
    longest_seconds: 900,
};

impl Backoff {
    /// Returns the time before which replacements no longer count: twice the longest delay ago.
    pub fn forgotten_before(self, now: Timestamp) -> Timestamp {
        time::after(now, -2 * self.longest_seconds)
    }

    /// Returns the previous reconcile's attempts that are still recent, for the new plan to carry
    /// over. An attempt with a time in the future is dropped, because the clock has been set back
    /// since.
    pub fn recent_attempts(self, context: &ReconcileContext<'_>) -> BTreeMap<String, Attempts> {
        let mut counters = context.last.counters.clone();
        counters.retain(|_, attempts| {
            self.forgotten_before(context.now) < attempts.last && attempts.last <= context.now
        });
        counters
    }

    /// Returns whether a pod may be replaced now. If so, counts the attempt under `key`. Otherwise,
    /// requeues at the end of the back-off.
    pub fn try_replace(self, plan: &mut Plan, key: &str, now: Timestamp) -> bool {
        let earlier = plan.counters.get(key).copied();
        if let Some(attempts) = earlier {
            let due = self.next_attempt_at(attempts);
            if due > now {
                plan.again(due);
                return false;
            }
        }
        let times = earlier.map_or(1, |attempts| attempts.times.saturating_add(1));
        plan.counters
            .insert(key.to_owned(), Attempts { times, last: now });
        true
    }

    fn next_attempt_at(self, attempts: Attempts) -> Timestamp {
        let shortest = Duration::from_secs(1);
        let longest = Duration::from_secs(self.longest_seconds.unsigned_abs());
        let delay = caravel_host::Backoff::new(shortest, longest).delay(attempts.times);
        time::after(attempts.last, delay.as_secs().cast_signed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::writes::outcomes::Outcomes;
    use crate::settings::Settings;
    use crate::testing::{cluster, decide_deferred, now};
    use crate::workload::replica_set;

    #[test]
    fn delays_double_up_to_the_limit() {
        let mut plan = Plan::nothing();
        let replaced = (0..1200)
            .filter(|second| REPLICAS.try_replace(&mut plan, "a", time::after(now(), *second)));
        assert_eq!(
            Vec::from_iter(replaced),
            [0, 1, 3, 7, 15, 31, 63, 127, 255, 511, 811, 1111]
        );
    }

    #[tokio::test]
    async fn the_back_off_applies_only_if_the_last_replacement_has_failed() {
        struct Case {
            name: &'static str,
            seconds_since_replacement: i64,
            failed_pod_age: i64,
            is_terminating: bool,
            backs_off: bool,
        }
        // The ReplicaSet wants two pods and has only a failed one. There have been five
        // replacements, so the back-off is 16 seconds.
        let failed_again = Case {
            name: "the last replacement has failed too",
            seconds_since_replacement: 10,
            failed_pod_age: 10,
            is_terminating: false,
            backs_off: true,
        };
        let cases = [
            Case {
                name: "the back-off has expired",
                seconds_since_replacement: 16,
                failed_pod_age: 16,
                backs_off: false,
                ..failed_again
            },
            Case {
                name: "the failed pod is older than the last replacement",
                failed_pod_age: 11,
                backs_off: false,
                ..failed_again
            },
            Case {
                name: "the failed pod is terminating",
                is_terminating: true,
                backs_off: false,
                ..failed_again
            },
            Case {
                name: "the clock was set back",
                seconds_since_replacement: -900,
                failed_pod_age: -900,
                backs_off: false,
                ..failed_again
            },
            failed_again,
        ];
        for case in cases {
            let created_at = time::after(now(), -case.failed_pod_age);
            let metadata = if case.is_terminating {
                "deletionTimestamp: '2026-01-01T00:00:59Z',"
            } else {
                ""
            };
            let objects = [
                "{apiVersion: v1, kind: Namespace, metadata: {name: a}}",
                "{apiVersion: apps/v1, kind: ReplicaSet, metadata: {name: s, namespace: a, uid: s}, spec: {replicas: 2, selector: {matchLabels: {a: b}}}}",
                &format!("{{apiVersion: v1, kind: Pod, status: {{phase: Failed}}, metadata: {{name: p, namespace: a, labels: {{a: b}}, {metadata}
                  creationTimestamp: '{created_at}', ownerReferences: [{{apiVersion: apps/v1, kind: ReplicaSet, name: s, uid: s, controller: true}}]}}}}"),
            ];
            let (store, _) = cluster(&objects).await;
            let mut last = Outcomes::default();
            last.counters.insert(
                "pods".into(),
                Attempts {
                    times: 5,
                    last: time::after(now(), -case.seconds_since_replacement),
                },
            );
            let seconds_since_first_seen = 0;
            let plan = decide_deferred(
                seconds_since_first_seen,
                &last,
                &replica_set::CONTROLLER,
                &store.snapshot(),
                "a/s",
                &Settings::default(),
            );
            // The back-off delays only the failed pod's replacement, not the other missing pod.
            let creates = if case.backs_off { 1 } else { 2 };
            let status_writes = 1;
            assert_eq!(plan.actions.len(), creates + status_writes, "{}", case.name);
            assert_eq!(plan.again_at.is_some(), case.backs_off, "{}", case.name);
        }
    }
}
