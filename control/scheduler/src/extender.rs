//! Calls scheduler extenders: HTTP services that filter and score nodes, review the victims of a
//! preemption, and bind pods.
//!
//! Upstream: `pkg/scheduler/extender.go`, with the messages of `k8s.io/kube-scheduler/extender/v1`.

use std::collections::{BTreeMap, HashMap};

use caravel_api::ObjectName;
use caravel_pod::spec::containers;
use caravel_store::Snapshot;
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::{Map, Value, json};

use crate::decide::{ExtenderResult, Unfit};

mod wire;
use wire::{field, items, members, text};

/// The factor from an extender's scores (0 to 10) to those of plugins (0 to 100).
const SCORE_SCALE: i64 = 10;

/// One configured extender. A verb that is empty is not called.
#[derive(Clone, Debug)]
pub struct Extender {
    pub client: reqwest::Client,
    pub url: String,
    pub filter_verb: String,
    pub prioritize_verb: String,
    pub preempt_verb: String,
    pub bind_verb: String,
    pub weight: i64,
    /// Whether the extender is sent names instead of whole objects.
    pub node_cache_capable: bool,
    pub ignorable: bool,
    /// The extender is called only for pods that use one of these, or for all pods if the list is
    /// empty.
    pub managed_resources: Vec<String>,
}

/// Preemption candidates by node: the victims' UIDs, and how many of them violate a
/// PodDisruptionBudget.
pub type Proposal = BTreeMap<String, (Vec<String>, usize)>;

/// Calls each extender's filter with the nodes that the previous extender accepted, and then sums
/// the extenders' scores for the remaining nodes.
pub(crate) async fn rank(
    extenders: &[Extender],
    pod: &Pod,
    mut nodes: Vec<String>,
    snapshot: &Snapshot,
) -> Result<ExtenderResult, String> {
    let interested = || extenders.iter().filter(|extender| extender.manages(pod));
    let mut refused = HashMap::new();
    // A failed filter call fails the attempt, unless the extender is ignorable.
    for extender in interested() {
        if extender.filter_verb.is_empty() || nodes.is_empty() {
            continue;
        }
        let reply = extender
            .call(
                &extender.filter_verb,
                extender.node_arguments(pod, &nodes, snapshot),
            )
            .await;
        if let Some(reply) = extender.unless_ignorable(reply)? {
            refused.extend(refusals(&reply, &nodes));
            nodes.retain(|node| !refused.contains_key(node));
        }
    }
    let mut scores: HashMap<String, i64> = nodes.iter().map(|node| (node.clone(), 0)).collect();
    // A failed prioritize call is only logged. A single node needs no score.
    for extender in interested() {
        if extender.prioritize_verb.is_empty() || nodes.len() < 2 {
            continue;
        }
        let reply = extender
            .call(
                &extender.prioritize_verb,
                extender.node_arguments(pod, &nodes, snapshot),
            )
            .await;
        let reply =
            reply.inspect_err(|error| tracing::warn!(error, "an extender's scores are ignored"));
        for host in reply.iter().flat_map(items) {
            if let Some(total) = scores.get_mut(text(host, "Host")) {
                let score = field(host, "Score").as_i64().unwrap_or(0);
                *total = total.saturating_add(score.saturating_mul(extender.weight * SCORE_SCALE));
            }
        }
    }
    Ok(ExtenderResult { scores, refused })
}

/// Returns the offered nodes that a filter's response does not keep, with their reasons.
fn refusals(reply: &Value, offered: &[String]) -> Vec<(String, Unfit)> {
    let names = items(field(reply, "NodeNames")).filter_map(Value::as_str);
    let names_of_objects =
        items(field(field(reply, "Nodes"), "items")).map(|node| text(&node["metadata"], "name"));
    let kept: std::collections::HashSet<&str> = names.chain(names_of_objects).collect();
    let refusal = |node: &String| {
        let unresolvable = field(reply, "FailedAndUnresolvableNodes")[node].as_str();
        let reason = unresolvable.or(field(reply, "FailedNodes")[node].as_str());
        (
            node.clone(),
            Unfit::by_extender(reason.map(wire::shortened), unresolvable.is_some()),
        )
    };
    offered
        .iter()
        .filter(|node| !kept.contains(node.as_str()))
        .map(refusal)
        .collect()
}

/// Lets each extender drop candidate nodes from a preemption, and change the victims on the
/// remaining nodes.
pub(crate) async fn review(
    extenders: &[Extender],
    pod: &Pod,
    mut proposal: Proposal,
    snapshot: &Snapshot,
) -> Result<Proposal, String> {
    for extender in extenders {
        if extender.preempt_verb.is_empty() || !extender.manages(pod) || proposal.is_empty() {
            continue;
        }
        let arguments = extender.preempt_arguments(pod, &proposal, snapshot);
        let reply = extender.call(&extender.preempt_verb, arguments).await;
        if let Some(reply) = extender.unless_ignorable(reply)? {
            proposal = revised_proposal(&reply, &proposal);
        }
    }
    Ok(proposal)
}

/// Reads the proposal in an extender's reply, which always names the victims by UID. A node that is
/// not in `original` is ignored.
fn revised_proposal(reply: &Value, original: &Proposal) -> Proposal {
    let mut revised = Proposal::new();
    for (node, victims) in members(field(reply, "NodeNameToMetaVictims")) {
        let Some(&(_, original_violations)) = original.get(node) else {
            continue;
        };
        let uids = items(field(victims, "Pods")).map(|pod| text(pod, "UID").to_owned());
        let violations = field(victims, "NumPDBViolations")
            .as_u64()
            .map_or(original_violations, |count| count as usize);
        revised.insert(node.clone(), (uids.collect(), violations));
    }
    revised
}

impl Extender {
    pub fn manages(&self, pod: &Pod) -> bool {
        let resources = pod
            .spec
            .iter()
            .flat_map(containers)
            .flat_map(|container| &container.resources);
        let mut used = resources
            .flat_map(|amounts| amounts.requests.iter().chain(&amounts.limits))
            .flatten();
        self.managed_resources.is_empty()
            || used.any(|(name, _)| self.managed_resources.contains(name))
    }

    pub fn ranks(&self) -> bool {
        !self.filter_verb.is_empty() || !self.prioritize_verb.is_empty()
    }

    /// Asks the extender to bind the pod. Returns `None` if the call failed and the extender is
    /// ignorable.
    pub(crate) async fn bind(&self, pod: &Pod, node: &str) -> Result<Option<()>, String> {
        let meta = &pod.metadata;
        let arguments = json!({"PodName": meta.name, "PodNamespace": meta.namespace, "PodUID": meta.uid, "Node": node});
        self.unless_ignorable(self.call(&self.bind_verb, arguments).await.map(drop))
    }

    /// Builds the body of a preempt call. The victims are UIDs with `node_cache_capable`, and
    /// otherwise whole pods.
    fn preempt_arguments(&self, pod: &Pod, proposal: &Proposal, snapshot: &Snapshot) -> Value {
        let victim = |uid: &String| match self.node_cache_capable {
            true => Some(json!({"UID": uid})),
            false => serde_json::from_slice(&snapshot.by_uid(uid)?.json).ok(),
        };
        let mut victims_by_node = Map::new();
        for (node, (uids, violations)) in proposal {
            let pods: Vec<Value> = uids.iter().filter_map(victim).collect();
            let victims = json!({"Pods": pods, "NumPDBViolations": violations});
            victims_by_node.insert(node.clone(), victims);
        }
        let key = if self.node_cache_capable {
            "NodeNameToMetaVictims"
        } else {
            "NodeNameToVictims"
        };
        json!({"Pod": pod, key: victims_by_node})
    }

    /// Builds the body of a filter or prioritize call.
    fn node_arguments(&self, pod: &Pod, nodes: &[String], snapshot: &Snapshot) -> Value {
        if self.node_cache_capable {
            return json!({"Pod": pod, "Nodes": null, "NodeNames": nodes});
        }
        let whole = |name: &String| snapshot.get::<Node>(&ObjectName::cluster(name)).ok()?;
        let nodes: Vec<_> = nodes.iter().filter_map(whole).collect();
        json!({"Pod": pod, "Nodes": {"metadata": {}, "items": nodes}, "NodeNames": null})
    }

    async fn call(&self, verb: &str, arguments: Value) -> Result<Value, String> {
        let url = format!("{}/{verb}", self.url);
        let reply = wire::post(&self.client, &url, arguments).await;
        reply.map_err(|why| format!("failed {verb} with extender at URL {url}, {why}"))
    }

    fn unless_ignorable<T>(&self, result: Result<T, String>) -> Result<Option<T>, String> {
        match result {
            Err(error) if self.ignorable => {
                tracing::warn!(error, "an ignorable extender is skipped");
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}
