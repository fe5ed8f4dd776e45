//! How many nodes may be taken for dead at once. Where none of the cluster is heard of, the fault is rather here, and their pods stay.
//!
//! Follows the zones of `pkg/controller/nodelifecycle` and its flags' defaults: of a zone one node in 10 s is given up; of one that is
//! mostly silent one in 100 s if it is large, none if it is small; none at all while every zone is silent.

use std::collections::BTreeMap;

use caravel_api::time;
use caravel_store::Undecodable;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;

use crate::cluster::Cluster;
use crate::node::health::{condition, executes};

/// `--node-eviction-rate` 0.1 and `--secondary-node-eviction-rate` 0.01, as seconds between two nodes.
const PACE: i64 = 10;
const SLOW_PACE: i64 = 100;
/// `--unhealthy-zone-threshold` 0.55, in parts of 100.
const MOSTLY: usize = 55;
/// `--large-cluster-size-threshold`
const LARGE: usize = 50;
const EXCLUDED: &str = "node.kubernetes.io/exclude-disruption";
const REGION: &str = "topology.kubernetes.io/region";
const ZONE: &str = "topology.kubernetes.io/zone";

/// What becomes of the pods of a node that is not ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pods {
    Leave,
    /// Not now: other nodes' go first, or too many nodes of the zone are silent. To be asked again after so many seconds.
    Wait(i64),
    /// No node of the cluster is ready.
    Stay,
}

#[derive(Default)]
struct Zone<'a> {
    ready: usize,
    unready: usize,
    /// When the last one was given up.
    last: Option<Timestamp>,
    /// The one to go next.
    next: Option<&'a str>,
}

impl Zone<'_> {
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

fn zone(node: &Node) -> (&str, &str) {
    let label = |name: &str| {
        let labels = node.metadata.labels.as_ref();
        labels
            .and_then(|labels| labels.get(name))
            .map_or("", String::as_str)
    };
    (label(REGION), label(ZONE))
}

/// What becomes of the pods of `node`, which is not ready and was not given up yet.
pub fn pods(cluster: &Cluster, node: &Node, now: Timestamp) -> Result<Pods, Undecodable> {
    let nodes = cluster.all::<Node>(None).collect::<Result<Vec<_>, _>>()?;
    Ok(decide(nodes.iter().map(|node| &**node), node, now))
}

fn decide<'a>(nodes: impl Iterator<Item = &'a Node>, node: &Node, now: Timestamp) -> Pods {
    let mut zones: BTreeMap<(&str, &str), Zone<'_>> = BTreeMap::new();
    for other in nodes {
        let labels = other.metadata.labels.as_ref();
        let counts = labels.is_none_or(|labels| !labels.contains_key(EXCLUDED));
        let zone = zones.entry(zone(other)).or_default();
        if condition(other, "Ready").is_some_and(|ready| ready.status == "True") {
            zone.ready += usize::from(counts);
            continue;
        }
        zone.unready += usize::from(counts);
        match executes(other) {
            // A clock that was ahead holds nobody up.
            Some(since) => zone.last = zone.last.max(Some(since).filter(|since| *since <= now)),
            None => zone.next = zone.next.or(other.metadata.name.as_deref()),
        }
    }
    if zones.values().all(|zone| zone.ready == 0) {
        return Pods::Stay;
    }
    let zone = &zones[&zone(node)];
    let Some(pace) = zone.pace() else {
        return Pods::Wait(PACE);
    };
    let turn = zone.last.map_or(now, |last| time::after(last, pace));
    if turn > now {
        Pods::Wait((turn.as_second() - now.as_second()).max(1))
    } else if zone.next.is_some() && zone.next != node.metadata.name.as_deref() {
        Pods::Wait(1)
    } else {
        Pods::Leave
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
                "metadata": {"name": name, "labels": {ZONE: &name[..1]}},
                "spec": {"taints": since},
                "status": {"conditions": [{"type": "Ready", "status": ready}]},
            });
            serde_json::from_value(node).unwrap()
        };
        text.split(' ').map(node).collect()
    }

    #[test]
    fn nodes_are_given_up_one_by_one_and_not_where_most_are_silent() {
        for (all, of, expected) in [
            ("a1+ a2-", "a2", Pods::Leave),
            ("a1-", "a1", Pods::Stay),
            ("a1- a2- b1-", "a1", Pods::Stay),
            // One zone is gone, another lives.
            ("a1- a2- a3- b1+", "a1", Pods::Leave),
            ("a1- a2- a3- b1+", "a2", Pods::Wait(1)),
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
