//! Checks that no eviction is early: a node is marked unreachable only after its grace period, and
//! a pod is evicted for a taint only after its toleration has expired.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;

use crate::cluster::world::State;
use crate::host::{HostId, system::now};
use crate::invariants::objects::{Change, Object, items};
use crate::workload::apps::TOLERATION_SECONDS;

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
    /// For each clock skew in seconds, the last time at which a server had it.
    skews: BTreeMap<i64, Duration>,
}

/// The periods in which a condition held, as (start, end). The current one has no end.
#[derive(Default)]
struct Periods(Vec<(Duration, Option<Duration>)>);

impl Periods {
    fn set(&mut self, holds: bool) {
        match self.0.last_mut() {
            Some((_, end @ None)) => *end = (!holds).then(now),
            _ if holds => self.0.push((now(), None)),
            _ => {}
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
            self.skews.insert(*skew, now());
        }
        let (object, name) = (&change.object, change.object.name());
        let became = |test: &dyn Fn(&Object) -> bool| {
            test(object) && !change.before.as_ref().is_some_and(test)
        };
        match object.kind() {
            // When the leader gives up on a node's pods, it writes the node's Lease without a
            // `holderIdentity`. That write is not a heartbeat.
            "Lease" if object["spec"]["holderIdentity"].is_string() => {
                let silent = self.silent.entry(name.to_owned()).or_default();
                silent.set(false);
                silent.set(true);
            }
            "Node" => {
                // A Node's creation counts as a heartbeat, because it may never get a Lease.
                self.silent.entry(name.to_owned()).or_default().set(true);
                let is_tainted =
                    items(&object["spec"]["taints"]).any(|taint| taint["effect"] == "NoExecute");
                self.tainted
                    .entry(name.to_owned())
                    .or_default()
                    .set(is_tainted);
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
                // A new leader uses the start time of the toleration that the previous leader
                // recorded, by the previous leader's clock (ADR 16). So the eviction may be early
                // by the difference between the servers' clocks.
                let tainted = self.tainted[object.node()].longest_recent();
                let recent = self
                    .skews
                    .iter()
                    .filter(|(_, at)| now() - **at <= tainted + MAX_WRITE_DELAY);
                let (least, most) = recent.fold((0, 0), |(least, most), (&skew, _)| {
                    (skew.min(least), skew.max(most))
                });
                let skew = least.abs_diff(most);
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
}
