//! Gives each node a part of the cluster's pod network, the lowest free one of each IP family, and no part to two.
//!
//! Follows `pkg/controller/nodeipam`. One key for all nodes: decisions come one after another, each on a snapshot that
//! has the one before, under the leader's epoch.

use std::collections::BTreeSet;

use caravel_api::ObjectName;
use caravel_store::Undecodable;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;

use crate::action::{Action, Plan, reference};
use crate::cluster::Cluster;
use crate::controller::{Changed, Controller, ReconcileContext, on};
use crate::events::EventRecord;

pub const CONTROLLER: Controller = Controller {
    name: "node-cidr",
    identity: IDENTITY,
    workers: 1,
    wakes: &[on::<Node>(all)],
    reconcile,
};

const IDENTITY: &str = "node-controller";

fn all(changed: &Changed<'_>) -> Vec<ObjectName> {
    // A node that only reports needs no look: nodes do not lose their part.
    let first = changed.deleted || changed.previous.is_none();
    if first {
        vec![ObjectName::cluster("nodes")]
    } else {
        Vec::new()
    }
}

fn reconcile(
    cluster: &Cluster,
    _: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let nodes = cluster.all::<Node>(None).collect::<Result<Vec<_>, _>>()?;
    let own = |node: &Node| {
        node.spec
            .as_ref()
            .and_then(|spec| spec.pod_cidr.clone())
            .filter(|cidr| !cidr.is_empty())
    };
    let assigned = nodes
        .iter()
        .filter_map(|it| caravel_net::node::pod_ranges(it));
    let used: BTreeSet<IpNet> = assigned.flat_map(caravel_net::Cidrs::iter).collect();
    let settings = context.settings;
    let mut free: Vec<Free<'_>> = (settings.cluster_cidr.iter())
        .map(|range| Free {
            next: match range {
                IpNet::V4(_) => IpNet::new(range.network(), settings.node_mask).ok(),
                IpNet::V6(_) => IpNet::new(range.network(), 64).ok(),
            },
            range,
            used: &used,
        })
        .collect();
    let mut plan = Plan::nothing();
    for node in nodes
        .iter()
        .filter(|node| own(node).is_none() && node.metadata.deletion_timestamp.is_none())
    {
        let parts = free.iter_mut().map(|it| Some(it.next()?.to_string()));
        let Some(parts) = parts.collect::<Option<Vec<String>>>() else {
            let message = format!(
                "Node {} status is now: CIDRNotAvailable",
                node.metadata.name.as_deref().unwrap_or_default()
            );
            plan.push(Action::Emit(EventRecord::normal(
                reference(&**node),
                IDENTITY,
                "CIDRNotAvailable",
                message,
            )));
            continue;
        };

        let mut node = (**node).clone();
        let spec = node.spec.get_or_insert_default();
        spec.pod_cidr = parts.first().cloned();
        spec.pod_cidrs = Some(parts);
        plan.push(Action::update(&node));
        // This happens to a node once, which is when upstream's life-cycle controller sees it first.
        let name = node.metadata.name.as_deref().unwrap_or_default();
        plan.push(Action::Emit(EventRecord::normal(
            reference(&node),
            IDENTITY,
            "RegisteredNode",
            format!("Node {name} event: Registered Node {name} in Controller"),
        )));
    }
    Ok(plan)
}

/// The parts of a range that overlap no node's. A node's larger range is passed in one step: it may hold billions of parts.
struct Free<'a> {
    range: IpNet,
    next: Option<IpNet>,
    used: &'a BTreeSet<IpNet>,
}

impl Iterator for Free<'_> {
    type Item = IpNet;

    fn next(&mut self) -> Option<IpNet> {
        loop {
            let part = self.next.filter(|part| self.range.contains(part))?;
            let overlaps = |used: &&IpNet| used.contains(&part) || part.contains(*used);
            let taken = (self.used.get(&part)).or_else(|| self.used.iter().find(overlaps));
            let last = taken.map_or(part.broadcast(), |it| it.broadcast().max(part.broadcast()));
            let after =
                caravel_net::Family::of(last).address(caravel_net::number(last).wrapping_add(1));
            self.next = IpNet::new(after, part.prefix_len())
                .ok()
                .filter(|_| after > last);
            if taken.is_none() {
                return Some(part);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::Action;
    use crate::settings::Settings;
    use crate::testing::{cluster, decide};

    #[tokio::test]
    async fn every_node_gets_its_own_part() {
        let node = |name: &str, cidr: &str| {
            format!(
                "{{apiVersion: v1, kind: Node, metadata: {{name: {name}, uid: {name}}}, spec: {{podCIDR: '{cidr}'}}}}"
            )
        };
        let objects = [
            node("a", "10.42.0.0/24"),
            node("b", ""),
            node("c", "10.42.2.0/23"),
            node("d", ""),
            node("e", "nonsense"),
        ];
        let (store, _) = cluster(&objects).await;
        let plan = decide(
            &super::CONTROLLER,
            &store.snapshot(),
            "nodes",
            &Settings::default(),
        );
        let given: Vec<String> = plan
            .actions
            .iter()
            .map(|action| match action {
                Action::Update { name, object, .. } => {
                    format!("{name} {}", object["spec"]["podCIDR"])
                }
                other => other.to_string(),
            })
            .collect();
        let registered = |name: &str| {
            format!(
                "event Normal RegisteredNode: Node {name} event: Registered Node {name} in Controller"
            )
        };
        assert_eq!(
            given,
            [
                r#"b "10.42.1.0/24""#.to_owned(),
                registered("b"),
                r#"d "10.42.4.0/24""#.to_owned(),
                registered("d"),
            ]
        );
        let dual = Settings {
            cluster_cidr: "fd00::/16,10.42.0.0/16".parse().unwrap(),
            ..Settings::default()
        };
        let large = cluster(&[node("a", "fd00::/17"), node("b", "")]).await.0;
        let plan = decide(&super::CONTROLLER, &large.snapshot(), "nodes", &dual);
        let Action::Update { object, .. } = &plan.actions[0] else {
            panic!("{plan}")
        };
        let expected = serde_json::json!(["fd00:8000::/64", "10.42.0.0/24"]);
        assert_eq!(object["spec"]["podCIDRs"], expected);
        let full = Settings {
            cluster_cidr: "10.42.0.0/24".parse().unwrap(),
            ..Settings::default()
        };
        let plan = decide(&super::CONTROLLER, &store.snapshot(), "nodes", &full).to_string();
        assert!(
            plan.starts_with(
                "event Normal CIDRNotAvailable: Node b status is now: CIDRNotAvailable"
            ),
            "{plan}"
        );
    }
}
