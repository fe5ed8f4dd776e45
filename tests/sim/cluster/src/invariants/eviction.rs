//! Checks that no eviction is early: a node is marked unreachable only after its grace period, and
//! a pod is evicted for a taint only after its toleration has expired.
//!
//! The checks record the periods in which each node was silent or tainted. A controller's write can
//! commit after its reason has ended, so a period that ended recently still counts:
//!
//! ```text
//!  0 s   heartbeat
//! 50 s   the controller decides that the node is unreachable
//! 52 s   heartbeat
//! 55 s   the controller's write commits; it is correct, as a silence of 52 s ended 3 s ago
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;

use crate::cluster::world::State;
use crate::host::{HostId, system::now};
use crate::invariants::objects::{Change, Object, items};
use crate::workload::apps::TOLERATION_SECONDS;

/// How long a node may be silent before it is marked unreachable.
const GRACE: Duration = Duration::from_secs(50);
/// A controller's write is still correct if its reason was true at most this long ago.
const MAX_WRITE_DELAY: Duration = Duration::from_secs(15);

#[derive(Default)]
pub struct Evictions {
    /// For each node, the periods between its heartbeats. Each heartbeat ends one and starts the
    /// next.
    silent: BTreeMap<String, Periods>,
    /// For each node, the periods in which it had a NoExecute taint.
    tainted: BTreeMap<String, Periods>,
    /// For each clock skew (a clock's offset from the true time, in seconds), the last time at
    /// which a server had that skew.
    skew_last_seen: BTreeMap<i64, Duration>,
}

/// The periods in which a condition held, as (start, end). The current one has no end.
#[derive(Default)]
struct Periods(Vec<(Duration, Option<Duration>)>);

impl Periods {
    /// Opens a period now, unless one is open.
    fn open(&mut self) {
        let is_open = self.0.last().is_some_and(|(_, end)| end.is_none());
        if !is_open {
            self.0.push((now(), None));
        }
    }

    /// Ends the open period now, if there is one.
    fn close(&mut self) {
        if let Some((_, end)) = self.0.last_mut() {
            end.get_or_insert_with(now);
        }
    }

    /// The length of the longest period that is still open, or that ended within the last
    /// [`MAX_WRITE_DELAY`].
    fn longest_recent(&self) -> Duration {
        let periods = self
            .0
            .iter()
            .map(|(start, end)| (*start, end.unwrap_or_else(now)));
        let recent = periods.filter(|(_, end)| now() - *end <= MAX_WRITE_DELAY);
        recent
            .map(|(start, end)| end - start)
            .max()
            .unwrap_or_default()
    }
}

impl Evictions {
    pub fn check(&mut self, state: &State, change: &Change) -> anyhow::Result<()> {
        // Servers sort before nodes, so this range selects the servers.
        for (_, skew) in state.skews.range(..HostId::Node(0)) {
            self.skew_last_seen.insert(*skew, now());
        }
        let (object, name) = (&change.object, change.object.name());
        // Whether this write has made `test` true for the object.
        let became = |test: &dyn Fn(&Object) -> bool| {
            test(object) && !change.before.as_ref().is_some_and(test)
        };
        match object.kind() {
            // The leader also writes a node's Lease, without a `holderIdentity`, when it gives up
            // on the node's pods. Only a write with a `holderIdentity` is a heartbeat.
            "Lease" if object["spec"]["holderIdentity"].is_string() => {
                let silent = self.silent.entry(name.to_owned()).or_default();
                silent.close();
                silent.open();
            }
            "Node" => {
                // A Node's creation counts as a heartbeat, because it may never get a Lease.
                self.silent.entry(name.to_owned()).or_default().open();
                let is_tainted =
                    items(&object["spec"]["taints"]).any(|taint| taint["effect"] == "NoExecute");
                let tainted = self.tainted.entry(name.to_owned()).or_default();
                if is_tainted {
                    tainted.open();
                } else {
                    tainted.close();
                }
                if became(&|node| node.condition("Ready")["status"] == "Unknown") {
                    let silent = self.silent[name].longest_recent();
                    ensure!(
                        silent >= GRACE,
                        "{name} is unreachable after {silent:?} without a heartbeat"
                    );
                }
            }
            "Pod"
                if became(&Object::is_terminating)
                    && state
                        .deleters
                        .get(object.uid())
                        .is_some_and(|deleter| deleter == "taint-eviction-controller") =>
            {
                // The leader records when a toleration starts, by its own clock (ADR 16). A later
                // leader compares that time with a different clock. So the eviction may be early by
                // the difference between the servers' clocks since the taint began.
                let tainted = self.tainted[object.node()].longest_recent();
                let skew = self.skew_spread(tainted + MAX_WRITE_DELAY);
                ensure!(
                    tainted.as_secs() + skew >= TOLERATION_SECONDS,
                    "{name} is evicted from {} after a taint of {tainted:?}",
                    object.node()
                );
            }
            _ => {}
        }
        Ok(())
    }

    /// The seconds between the slowest and the fastest clock in the last `window`. The true time
    /// counts as a clock too. For example, the skews -3 and 25 give 28.
    fn skew_spread(&self, window: Duration) -> u64 {
        let (mut least, mut most) = (0_i64, 0_i64);
        for (&skew, &last_seen) in &self.skew_last_seen {
            if now() - last_seen <= window {
                least = least.min(skew);
                most = most.max(skew);
            }
        }
        least.abs_diff(most)
    }
}
