//! Allocates pod CIDRs: each node gets the lowest free CIDR of each IP family, and no CIDR is
//! given twice.
//!
//! Follows `pkg/controller/nodeipam`. One reconcile handles all nodes, so allocations are serial,
//! and each reconcile sees the results of the previous one. The writes of a former leader are
//! refused, so two leaders cannot allocate the same CIDR.

mod allocated;

use caravel_api::{ObjectMetaExt, ObjectName};
use caravel_store::{Index, Undecodable};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;

use crate::cluster::{Cluster, decoded};
use crate::engine::controller::{Changed, Controller, ReconcileContext, on};
use crate::engine::events::EventRecord;
use crate::engine::writes::action::{Action, Plan, reference};
use crate::query::summary::{before_and_after, entries_before_and_after};
use allocated::{Allocated, ranges_of};

pub const CONTROLLER: Controller = Controller {
    name: "node-cidr",
    identity: IDENTITY,
    workers: 1,
    wakes: &[on::<Node>(if_ranges_differ)],
    reconcile,
};

const IDENTITY: &str = "node-controller";

/// Indexes the nodes that need a pod CIDR, under the empty key.
static WAITING: Index<Node> = Index::new(|node| {
    if is_waiting(node) {
        vec![String::new()]
    } else {
        Vec::new()
    }
});

fn is_waiting(node: &Node) -> bool {
    let own = node.spec.as_ref().and_then(|spec| spec.pod_cidr.as_deref());
    own.is_none_or(str::is_empty) && node.metadata.deletion_timestamp.is_none()
}

/// Enqueues the controller's only key when a node starts to need a pod CIDR, or when a CIDR may
/// have become free.
fn if_ranges_differ(changed: &Changed<'_>) -> Vec<ObjectName> {
    let nodes = before_and_after::<Node>(changed);
    let [was_waiting, is_now_waiting] = nodes
        .each_ref()
        .map(|node| node.as_deref().is_some_and(is_waiting));
    let [old_cidrs, new_cidrs] = entries_before_and_after(changed).map(|node| ranges_of(node?));
    let matters =
        (is_now_waiting && !was_waiting) || (old_cidrs.is_some() && old_cidrs != new_cidrs);
    Vec::from_iter(matters.then(|| ObjectName::cluster("nodes")))
}

fn reconcile(
    cluster: &Cluster,
    _: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let settings = context.settings;
    // The CIDRs that nodes already have. `free` yields the unused subnets, the lowest first.
    let allocated = cluster.view::<Allocated>();
    let mut free = Vec::from_iter(settings.cluster_cidr.iter().map(|range| match range {
        IpNet::V4(_) => allocated.free(range, settings.node_mask),
        // A node always gets a /64 of an IPv6 range.
        IpNet::V6(_) => allocated.free(range, 64),
    }));
    let mut plan = Plan::nothing();
    for node in decoded::<Node, _>(cluster.lookup(&WAITING, None, "")) {
        let cidrs = free
            .iter_mut()
            .map(|subnets| Some(subnets.next()?.to_string()));
        let Some(cidrs) = cidrs.collect::<Option<Vec<String>>>() else {
            let message = format!(
                "Node {} status is now: CIDRNotAvailable",
                node.metadata.name()
            );
            plan.push(Action::Emit(EventRecord::normal(
                reference(&*node),
                IDENTITY,
                "CIDRNotAvailable",
                message,
            )));
            continue;
        };

        let mut node = (*node).clone();
        let spec = node.spec.get_or_insert_default();
        spec.pod_cidr = cidrs.first().cloned();
        spec.pod_cidrs = Some(cidrs);
        // Upstream's node lifecycle controller emits this Event for a new node. It is emitted here
        // because a node gets its CIDRs exactly once, right after it registers.
        let name = node.metadata.name();
        let event = EventRecord::normal(
            reference(&node),
            IDENTITY,
            "RegisteredNode",
            format!("Node {name} event: Registered Node {name} in Controller"),
        );
        // If this node's update is refused, the other nodes are still updated.
        plan.isolate([Action::update(&node), Action::Emit(event)]);
    }
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use crate::Action;
    use crate::settings::Settings;
    use crate::testing::{cluster, decide};

    #[tokio::test]
    async fn every_node_gets_its_own_cidr() {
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
                    format!("{name} {}", object.to_value()["spec"]["podCIDR"])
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
        assert_eq!(object.to_value()["spec"]["podCIDRs"], expected);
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
