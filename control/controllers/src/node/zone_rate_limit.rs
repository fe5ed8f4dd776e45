//! Limits the rate at which NotReady nodes get a NoExecute taint, by zone. If no node is Ready, the fault is more likely in the
//! control plane, and all pods stay.
//!
//! Follows the zones of `pkg/controller/nodelifecycle` with its default flags: one node of a zone in 10 s; in a mostly unhealthy
//! zone one in 100 s if it is large, and none if it is small.

use std::sync::Arc;
use std::time::Duration;

use caravel_api::{ObjectMetaExt, time};
use caravel_net::node::is_ready;
use caravel_store::{Entry, View};
use imbl::{OrdMap, OrdSet};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;

use crate::node::fields::{condition, executes, zone_of};

/// `--node-eviction-rate` 0.1 and `--secondary-node-eviction-rate` 0.01, as seconds between two nodes.
const PACE: i64 = 10;
const SLOW_PACE: i64 = 100;
/// `--unhealthy-zone-threshold` 0.55, in parts of 100.
const MOSTLY: usize = 55;
/// `--large-cluster-size-threshold`
const LARGE: usize = 50;
const EXCLUDED: &str = "node.kubernetes.io/exclude-disruption";

/// What becomes of the pods of a node that is not ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pods {
    Leave,
    /// Not now: other nodes' go first, or too many nodes of the zone are silent. To be asked again after so many seconds.
    Wait(i64),
    /// A node may be tainted now, but another is ahead of this one.
    Queued,
    /// No node of the cluster is ready.
    Stay,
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
    /// Seconds between two nodes; `None` is never.
    fn pace(&self) -> Option<i64> {
        let all = self.ready + self.unready;
        let mostly = self.ready > 0 && self.unready > 2 && self.unready * 100 >= all * MOSTLY;
        match (mostly, all > LARGE) {
            (false, _) => Some(PACE),
            (true, true) => Some(SLOW_PACE),
            (true, false) => None,
        }
    }
}

fn zone(node: &Node) -> [String; 2] {
    zone_of(|key| Some(node.metadata.labels.as_ref()?.get(key)?.as_str())).map(str::to_owned)
}

/// The health of every zone.
#[derive(Clone, Default)]
pub struct Zones {
    zones: OrdMap<[String; 2], Zone>,
    ready: usize,
}

impl Zones {
    fn count(&mut self, node: &Node, is_added: bool) {
        let name = node.metadata.name().to_owned();
        let labels = node.metadata.labels.as_ref();
        let counts = labels.is_none_or(|labels| !labels.contains_key(EXCLUDED));
        let step = if is_added {
            isize::from(counts)
        } else {
            -isize::from(counts)
        };
        let key = zone(node);
        let mut zone = self.zones.remove(&key).unwrap_or_default();
        if is_ready(node) {
            zone.ready = zone.ready.saturating_add_signed(step);
            self.ready = self.ready.saturating_add_signed(step);
        } else {
            zone.unready = zone.unready.saturating_add_signed(step);
            match executes(node) {
                Some(since) if is_added => drop(zone.tainted.insert((since, name))),
                Some(since) => drop(zone.tainted.remove(&(since, name))),
                // It is not tainted before it has a condition, so it must not head the queue.
                None if condition(node, "Ready").is_none() => {}
                None if is_added => drop(zone.waiting.insert(name)),
                None => drop(zone.waiting.remove(&name)),
            }
        }
        if zone != Zone::default() {
            self.zones.insert(key, zone);
        }
    }

    /// What becomes of the pods of `node`, which is not ready and has been [`Pods::Queued`] for this long.
    pub fn pods(&self, node: &Node, queued: Duration, now: Timestamp) -> Pods {
        let Some(zone) = self.zones.get(&zone(node)).filter(|_| self.ready > 0) else {
            return Pods::Stay;
        };
        let Some(pace) = zone.pace() else {
            return Pods::Wait(PACE);
        };
        // A time from a clock that was ahead delays nobody.
        let last = zone
            .tainted
            .range(..(time::after(now, 1), String::new()))
            .next_back();
        let turn = last.map_or(now, |(last, _)| time::after(*last, pace));
        // The taint of a node ahead may be refused for good, so each of them gets only one interval.
        let overdue = (queued.as_secs() / pace.unsigned_abs()) as usize;
        let next = zone.waiting.iter().nth(overdue);
        if turn > now {
            Pods::Wait((turn.as_second() - now.as_second()).max(1))
        } else if next.is_some_and(|next| next.as_str() < node.metadata.name()) {
            Pods::Queued
        } else {
            Pods::Leave
        }
    }
}

impl View for Zones {
    type Kind = Node;

    fn add(&mut self, entry: &Arc<Entry>) {
        if let Ok(node) = entry.decode::<Node>() {
            self.count(&node, true);
        }
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        if let Ok(node) = entry.decode::<Node>() {
            self.count(&node, false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::now;
    use serde_json::json;

    /// `a1+ a2- b1!30`: zone a has a ready and a silent node, and one of b was given up 30 s ago.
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

    /// Nodes that were counted and removed again leave no trace.
    fn decide<'a>(all: impl Iterator<Item = &'a Node>, node: &Node, now: Timestamp) -> Pods {
        let mut zones = Zones::default();
        let gone = nodes("a0+ a8- a9!1 c1+");
        gone.iter().for_each(|node| zones.count(node, true));
        all.for_each(|node| zones.count(node, true));
        gone.iter().for_each(|node| zones.count(node, false));
        zones.pods(node, Duration::ZERO, now)
    }

    #[test]
    fn nodes_are_given_up_one_by_one_and_not_where_most_are_silent() {
        for (all, of, expected) in [
            ("a1+ a2-", "a2", Pods::Leave),
            ("a1-", "a1", Pods::Stay),
            ("a1- a2- b1-", "a1", Pods::Stay),
            // One zone is gone, another lives.
            ("a1- a2- a3- b1+", "a1", Pods::Leave),
            ("a1- a2- a3- b1+", "a2", Pods::Queued),
            ("a1!4 a2- a3- b1+", "a2", Pods::Wait(6)),
            ("a1!10 a2- a3- b1+", "a2", Pods::Leave),
            ("a1!-500 a2- b1+", "a2", Pods::Leave),
            ("a1!4 b1- b2+", "b1", Pods::Leave),
            // Mostly silent, and small.
            ("a1+ a2+ a3- a4- a5-", "a3", Pods::Wait(10)),
            ("a1+ a2+ a3+ a4- a5- a6-", "a4", Pods::Leave),
            ("a1+ a2- a3-", "a2", Pods::Leave),
        ] {
            let all_nodes = nodes(all);
            let node = all_nodes
                .iter()
                .find(|node| node.metadata.name.as_deref() == Some(of))
                .unwrap();
            assert_eq!(
                decide(all_nodes.iter(), node, now()),
                expected,
                "{of} of {all}"
            );
        }
        let large = |silent: usize| {
            let names = (0..60).map(|n| {
                let state = if n < silent { "!50" } else { "+" };
                format!("{}{}{state}", 'z', char::from(b'A' + n as u8))
            });
            let mut all = nodes(&names.collect::<Vec<_>>().join(" "));
            all.extend(nodes("zz-"));
            decide(all.iter(), all.last().unwrap(), now())
        };
        assert_eq!((large(10), large(40)), (Pods::Leave, Pods::Wait(50)));
    }
}
