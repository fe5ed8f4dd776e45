//! Limits the rate at which NotReady nodes get a NoExecute taint, by zone. If no node is Ready, the fault is more
//! likely in the control plane, and no pod is evicted.
//!
//! Follows the zone handling of Kubernetes' `pkg/controller/nodelifecycle` with its default flags.
//! In each zone, one node is tainted every 10 s. In a mostly unhealthy zone, one node is tainted
//! every 100 s if the zone is large, and no node is tainted if the zone is small.

use std::sync::Arc;
use std::time::Duration;

use caravel_api::{ObjectMetaExt, time};
use caravel_net::node::is_ready;
use caravel_store::{Entry, View};
use imbl::{OrdMap, OrdSet};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;

use crate::node::fields::{condition, evicting_since, zone_of};

/// The seconds between the tainting of two nodes, for upstream's `--node-eviction-rate` of 0.1 and
/// `--secondary-node-eviction-rate` of 0.01.
const INTERVAL_SECONDS: i64 = 10;
const SLOW_INTERVAL_SECONDS: i64 = 100;
/// Upstream's `--unhealthy-zone-threshold` of 0.55, as a percentage.
const UNHEALTHY_PERCENT: usize = 55;
/// Upstream's `--large-cluster-size-threshold`, in nodes.
const LARGE_ZONE: usize = 50;
/// A node with this label does not count towards its zone's health.
const EXCLUDED: &str = "node.kubernetes.io/exclude-disruption";

/// The decision on evicting the pods of a node that is not ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eviction {
    /// The node may be tainted now, which evicts its pods.
    Allowed,
    /// The rate limit allows no taint now, or too many of the zone's nodes are not ready. Check again after this many
    /// seconds.
    Wait(i64),
    /// The rate limit allows a taint now, but another node is ahead of this one.
    Queued,
    /// No node of the cluster is ready, so no pod is evicted.
    Suspended,
}

#[derive(Clone, Default, PartialEq)]
struct Zone {
    ready: usize,
    unready: usize,
    /// The unready nodes that have the taint, with the time when it was added.
    tainted: OrdSet<(Timestamp, String)>,
    /// The other unready nodes. The first is the next to be tainted.
    waiting: OrdSet<String>,
}

impl Zone {
    /// The seconds between the tainting of two nodes, or `None` if none may be tainted.
    fn interval(&self) -> Option<i64> {
        let all = self.ready + self.unready;
        // As upstream, a mostly unhealthy zone has at least three unready nodes. A zone that has
        // failed entirely keeps the normal rate, so that its pods move to other zones.
        let is_mostly_unhealthy =
            self.ready > 0 && self.unready > 2 && self.unready * 100 >= all * UNHEALTHY_PERCENT;
        match (is_mostly_unhealthy, all > LARGE_ZONE) {
            (false, _) => Some(INTERVAL_SECONDS),
            (true, true) => Some(SLOW_INTERVAL_SECONDS),
            (true, false) => None,
        }
    }
}

/// The node's region and zone.
fn zone_key(node: &Node) -> [String; 2] {
    zone_of(|key| Some(node.metadata.labels.as_ref()?.get(key)?.as_str())).map(str::to_owned)
}

/// The health of every zone.
#[derive(Clone, Default)]
pub struct Zones {
    /// The zones, by region and zone name.
    zones: OrdMap<[String; 2], Zone>,
    /// The number of ready nodes in all zones.
    ready: usize,
}

#[derive(Clone, Copy)]
enum Operation {
    Add,
    Remove,
}

fn update_set<T: Ord + Clone>(set: &mut OrdSet<T>, item: T, operation: Operation) {
    match operation {
        Operation::Add => set.insert(item),
        Operation::Remove => set.remove(&item),
    };
}

impl Zones {
    /// Adds `node` to its zone's counts and lists, or removes it from them.
    fn update(&mut self, node: &Node, operation: Operation) {
        let name = node.metadata.name().to_owned();
        let labels = node.metadata.labels.as_ref();
        let is_counted = labels.is_none_or(|labels| !labels.contains_key(EXCLUDED));
        let step = match operation {
            _ if !is_counted => 0,
            Operation::Add => 1,
            Operation::Remove => -1,
        };
        let key = zone_key(node);
        let mut zone = self.zones.remove(&key).unwrap_or_default();
        if is_ready(node) {
            zone.ready = zone.ready.saturating_add_signed(step);
            self.ready = self.ready.saturating_add_signed(step);
        } else {
            zone.unready = zone.unready.saturating_add_signed(step);
            if let Some(tainted_at) = evicting_since(node) {
                update_set(&mut zone.tainted, (tainted_at, name), operation);
            } else if condition(node, "Ready").is_some() {
                // A node without that condition is never tainted, so it must not block the queue.
                update_set(&mut zone.waiting, name, operation);
            }
        }
        if zone != Zone::default() {
            self.zones.insert(key, zone);
        }
    }

    /// Decides whether `node`, which is not ready, may be tainted. `queued` is how long this
    /// function has been returning [`Eviction::Queued`] for the node.
    pub fn decide(&self, node: &Node, queued: Duration, now: Timestamp) -> Eviction {
        if self.ready == 0 {
            return Eviction::Suspended;
        }
        let Some(zone) = self.zones.get(&zone_key(node)) else {
            return Eviction::Suspended;
        };
        let Some(interval) = zone.interval() else {
            return Eviction::Wait(INTERVAL_SECONDS);
        };
        // Find the zone's latest taint. Ignore a `timeAdded` in the future, which was written while
        // a clock was ahead.
        let last = zone
            .tainted
            .range(..(time::after(now, 1), String::new()))
            .next_back();
        let next_taint_at = last.map_or(now, |(last, _)| time::after(*last, interval));
        // Nodes are tainted in name order, but one whose taint keeps failing must not block the
        // others. So `node` skips one place in the queue for each interval that it has waited.
        let skipped = (queued.as_secs() / interval.unsigned_abs()) as usize;
        let first_in_line = zone.waiting.iter().nth(skipped);
        if next_taint_at > now {
            Eviction::Wait((next_taint_at.as_second() - now.as_second()).max(1))
        } else if first_in_line.is_some_and(|first| first.as_str() < node.metadata.name()) {
            Eviction::Queued
        } else {
            Eviction::Allowed
        }
    }
}

// The store keeps a `View` current by calling `add` and `remove` whenever a Node changes.
impl View for Zones {
    type Kind = Node;

    fn add(&mut self, entry: &Arc<Entry>) {
        if let Ok(node) = entry.decode::<Node>() {
            self.update(&node, Operation::Add);
        }
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        if let Ok(node) = entry.decode::<Node>() {
            self.update(&node, Operation::Remove);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::now;
    use serde_json::json;

    /// Parses nodes from a short notation. A name's first letter is the node's zone. After the
    /// two-character name, `+` means ready, `-` means unready, and `!30` means unready and tainted
    /// 30 s ago.
    fn nodes(text: &str) -> Vec<Node> {
        let node = |text: &str| {
            let (name, state) = text.split_at(2);
            let since = state.strip_prefix('!').map(|ago| {
                let at = time::after(now(), -ago.parse::<i64>().unwrap());
                json!([{"key": "node.kubernetes.io/unreachable", "effect": "NoExecute", "timeAdded": at.to_string()}])
            });
            let ready = if state == "+" { "True" } else { "Unknown" };
            let node = json!({
                "metadata": {"name": name, "labels": {"topology.kubernetes.io/zone": &name[..1]}},
                "spec": {"taints": since},
                "status": {"conditions": [{"type": "Ready", "status": ready}]},
            });
            serde_json::from_value(node).unwrap()
        };
        text.split(' ').map(node).collect()
    }

    /// Decides for `node` among `all`. Some other nodes are added and removed again, which must not
    /// affect the result.
    fn decide<'a>(all: impl Iterator<Item = &'a Node>, node: &Node, now: Timestamp) -> Eviction {
        let mut zones = Zones::default();
        let gone = nodes("a0+ a8- a9!1 c1+");
        gone.iter()
            .for_each(|node| zones.update(node, Operation::Add));
        all.for_each(|node| zones.update(node, Operation::Add));
        gone.iter()
            .for_each(|node| zones.update(node, Operation::Remove));
        zones.decide(node, Duration::ZERO, now)
    }

    #[test]
    fn nodes_are_tainted_one_by_one_and_not_in_a_small_unhealthy_zone() {
        // The columns are the nodes, the one to decide for, and the decision.
        for (all, name, expected) in [
            ("a1+ a2-", "a2", Eviction::Allowed),
            ("a1-", "a1", Eviction::Suspended),
            ("a1- a2- b1-", "a1", Eviction::Suspended),
            // One zone has failed entirely, and another is healthy.
            ("a1- a2- a3- b1+", "a1", Eviction::Allowed),
            ("a1- a2- a3- b1+", "a2", Eviction::Queued),
            // The next taint is allowed 10 s after the previous one.
            ("a1!4 a2- a3- b1+", "a2", Eviction::Wait(6)),
            ("a1!10 a2- a3- b1+", "a2", Eviction::Allowed),
            // A taint whose time is in the future is ignored.
            ("a1!-500 a2- b1+", "a2", Eviction::Allowed),
            // Each zone has its own rate limit.
            ("a1!4 b1- b2+", "b1", Eviction::Allowed),
            // The zone is small and mostly unhealthy.
            ("a1+ a2+ a3- a4- a5-", "a3", Eviction::Wait(10)),
            // Neither zone is mostly unhealthy: 50% is below the threshold, and two nodes are too
            // few.
            ("a1+ a2+ a3+ a4- a5- a6-", "a4", Eviction::Allowed),
            ("a1+ a2- a3-", "a2", Eviction::Allowed),
        ] {
            let all_nodes = nodes(all);
            let node = all_nodes
                .iter()
                .find(|node| node.metadata.name.as_deref() == Some(name))
                .unwrap();
            assert_eq!(
                decide(all_nodes.iter(), node, now()),
                expected,
                "{name} of {all}"
            );
        }
        // A zone of 60 nodes, of which `tainted` were tainted 50 s ago, and one more unready node.
        let large = |tainted: usize| {
            let names = (0..60).map(|n| {
                let state = if n < tainted { "!50" } else { "+" };
                format!("{}{}{state}", 'z', char::from(b'A' + n as u8))
            });
            let mut all = nodes(&names.collect::<Vec<_>>().join(" "));
            all.extend(nodes("zz-"));
            decide(all.iter(), all.last().unwrap(), now())
        };
        assert_eq!(large(10), Eviction::Allowed);
        // This zone is mostly unhealthy, so its interval is 100 s.
        assert_eq!(large(40), Eviction::Wait(50));
    }
}
