//! Predicts what the controllers would do about each pod if a node failed. Whether a replacement
//! can be scheduled is decided elsewhere.
//!
//! An [`AffectedPod`] runs on the node, or needs a volume that is stored there. Its [`Recovery`]
//! says whether and when it is replaced. For example, with the default tolerations:
//!
//! ```text
//! pod without a controller    NoController
//! pod of a Deployment         Evicted(300)
//! pod of a StatefulSet        NeedsConfirmedStop("name"), or Fenced(seconds) if it uses fencing
//! ```
//!
//! With *fencing*, a node promises in its Lease to stop certain pods within some seconds if it
//! cannot renew that Lease. Those pods are *covered*, and can be replaced safely after that time.

use crate::failure::data::Volumes;
use crate::failure::machine::Machine;
use crate::report::Reference;
use crate::scan::{Index, Scan};
use caravel_api::{ObjectMetaExt as _, ObjectName};
use caravel_pod::fencing::Coverage;
use caravel_pod::placement::tolerates;
use caravel_pod::status::is_terminal;
use caravel_scheduler::failover::{fenced, unreachable};
use caravel_store::Entry;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Pod, Taint};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const LEASES: &str = "leases.coordination.k8s.io";
/// Indexes pods by the names of their PersistentVolumeClaims.
const BY_CLAIM: Index = ("health-claims", claim_names);

fn claim_names(entry: &Arc<Entry>) -> Vec<String> {
    // Searching the text is cheaper than decoding the pod.
    let mentions_claim = str::from_utf8(&entry.json).is_ok_and(|json| json.contains("claimName"));
    if !mentions_claim {
        return Vec::new();
    }
    let Ok(pod) = entry.decode::<Pod>() else {
        return Vec::new();
    };
    claims(&pod).map(|claim| claim.name).collect()
}

pub(super) struct AffectedPod {
    pub pod: Arc<Pod>,
    pub workload: Reference,
    /// The workload's ready replicas, on all nodes.
    pub ready_replicas: Option<usize>,
    pub recovery: Recovery,
}

pub(super) enum Recovery {
    NoController,
    /// The controller is not built in, or the requesting user may not list it.
    OtherController,
    /// The pod template sets `nodeName` to this machine.
    PinnedToNode,
    /// The pod needs this claim, whose data is stored on the machine.
    NeedsData(String),
    /// The pod tolerates an unreachable node without a time limit, so it is never evicted.
    ToleratesForever,
    /// The pod's replacement tolerates the taint with this key, and so may be bound to the failed node.
    RebindsToNode(String),
    /// The pod holds something exclusive, so it is replaced only once it is known to have stopped.
    /// The string is the report's word for that thing. It is "name" for a StatefulSet's pod,
    /// because the replacement must have the same name.
    NeedsConfirmedStop(&'static str),
    /// The pod was evicted but cannot terminate, which blocks a rollout with the Recreate strategy.
    BlocksRollout,
    /// Fencing stops the pod after this many seconds, and the pod is then replaced.
    Fenced(i64),
    /// The pod is evicted this many seconds after the node is tainted as unreachable, and then replaced.
    Evicted(i64),
}

impl AffectedPod {
    /// Whether the scheduler has to find a node for a replacement of this pod.
    pub fn needs_scheduling(&self) -> bool {
        !matches!(
            self.recovery,
            Recovery::NoController
                | Recovery::PinnedToNode
                | Recovery::NeedsData(_)
                | Recovery::BlocksRollout
        )
    }
}

/// The pods that the machine's failure affects. DaemonSet pods, mirror pods, and pods that have
/// finished or were replaced are left out.
pub(super) fn all(scan: &Scan<'_>, machine: &Machine, volumes: &Volumes) -> Vec<AffectedPod> {
    let coverage = read_coverage(scan, machine);
    let pods = unfinished_pods(scan, machine, volumes);
    let mut failure = NodeFailure {
        machine,
        volumes,
        coverage,
        blocked_claims: BTreeSet::new(),
    };
    for (_, pod) in &pods {
        failure.block_claims_of(pod);
    }

    let mut json_by_workload = BTreeMap::new();
    let mut affected = Vec::new();
    for (entry, pod) in pods {
        let controller = entry.meta.controller();
        // The controller of a mirror pod is its Node.
        let belongs_to_node =
            controller.is_some_and(|owner| matches!(owner.kind.as_str(), "DaemonSet" | "Node"));
        // A terminating pod matters only on a failed machine, where it cannot finish terminating.
        if belongs_to_node || (scan.is_being_deleted(entry) && !machine.is_down) {
            continue;
        }
        let workload = scan.workload_of(entry);
        let workload_json: Option<&Value> = json_by_workload
            .entry(workload.clone())
            .or_insert_with(|| read_workload(scan, &workload))
            .as_ref();
        let recovery = if let Some(claim) = failure.local_claim_of(&pod) {
            // The pod's data is on the machine, so no controller can help.
            Recovery::NeedsData(claim.name)
        } else if controller.is_none() {
            Recovery::NoController
        } else if let Some(json) = workload_json {
            match failure.recovery_by_controller(&pod, &workload.kind, &json["spec"]) {
                Some(recovery) => recovery,
                None => continue,
            }
        } else {
            Recovery::OtherController
        };
        let ready_replicas = workload_json.map(|json| count_ready(&workload.kind, &json["status"]));
        affected.push(AffectedPod {
            pod,
            workload,
            ready_replicas,
            recovery,
        });
    }
    affected
}

/// The facts about the failed node that decide how its pods recover.
struct NodeFailure<'a> {
    machine: &'a Machine,
    volumes: &'a Volumes,
    /// The node's fencing promise, if it has made one.
    coverage: Option<Coverage>,
    /// The claims that no other node can use until a pod on this node is known to have stopped.
    blocked_claims: BTreeSet<ObjectName>,
}

impl NodeFailure<'_> {
    /// The seconds after which fencing has stopped the pod, if the pod is covered.
    fn fencing_seconds(&self, pod: &Pod) -> Option<u32> {
        let coverage = self.coverage.as_ref()?;
        let is_covered = coverage.pods.contains(pod.metadata.uid());
        is_covered.then_some(coverage.seconds)
    }

    /// Blocks the pod's exclusive claims (those that only one node can use at a time), unless
    /// fencing covers the pod. A blocked claim also holds up the covered pods that share it.
    fn block_claims_of(&mut self, pod: &Pod) {
        if self.fencing_seconds(pod).is_some() {
            return;
        }
        for claim in claims(pod) {
            if self.volumes.is_exclusive(&claim) {
                self.blocked_claims.insert(claim);
            }
        }
    }

    /// The pod's first claim whose data is stored on the machine.
    fn local_claim_of(&self, pod: &Pod) -> Option<ObjectName> {
        claims(pod).find(|claim| self.volumes.is_stored_on(self.machine, claim))
    }

    /// The recovery of a pod whose built-in workload has this `kind` and `spec`. Returns `None` if
    /// the pod was already evicted and blocks nothing.
    fn recovery_by_controller(&self, pod: &Pod, kind: &str, spec: &Value) -> Option<Recovery> {
        if spec["template"]["spec"]["nodeName"] == self.machine.name {
            return Some(Recovery::PinnedToNode);
        }
        let has_blocked_claim = claims(pod).any(|claim| self.blocked_claims.contains(&claim));
        if !has_blocked_claim && let Some(seconds) = self.fencing_seconds(pod) {
            // After the promised time, the node gets the taint `fenced()`. A replacement that
            // tolerates this taint may be bound to the failed node again.
            let rebinding = may_return_to_node(pod, &[fenced()]);
            return Some(rebinding.unwrap_or(Recovery::Fenced(seconds.into())));
        }
        recovery_by_eviction(pod, kind, spec, has_blocked_claim)
    }
}

/// Reads the fencing promise from the node's Lease, if the requesting user may list Leases.
fn read_coverage(scan: &Scan<'_>, machine: &Machine) -> Option<Coverage> {
    let _lease_type = scan.listable_kind(LEASES)?;
    let entry = scan.get(LEASES, "kube-node-lease", &machine.name)?;
    let lease = scan.decode::<Lease>(entry)?;
    Coverage::of(&lease)
}

/// Returns `None` if the pod has no built-in workload, if the requesting user may not list the
/// workload, or if the scan's memory budget is used up.
fn read_workload(scan: &Scan<'_>, workload: &Reference) -> Option<Value> {
    let is_listable = scan.listable_kind(&workload.resource).is_some();
    if !is_listable || workload.kind == "Pod" {
        return None;
    }
    let entry = scan.get(&workload.resource, &workload.namespace, &workload.name)?;
    let fits_in_memory = scan.try_charge_memory(entry);
    if !fits_in_memory {
        return None;
    }
    scan.parse(entry)
}

/// The number of ready pods in the `status` of a workload of this `kind`.
fn count_ready(kind: &str, status: &Value) -> usize {
    let field = if kind == "Job" {
        "ready"
    } else {
        "readyReplicas"
    };
    status[field].as_u64().unwrap_or(0) as usize
}

/// The unfinished pods on the machine, and the other unfinished pods that need a volume that is
/// stored on the machine. Pods that exceed the scan's memory budget are left out.
fn unfinished_pods<'a>(
    scan: &Scan<'a>,
    machine: &Machine,
    volumes: &Volumes,
) -> Vec<(&'a Arc<Entry>, Arc<Pod>)> {
    let claim_users = volumes
        .claims_on(machine)
        .flat_map(|claim| scan.search("pods", Some(&claim.namespace), BY_CLAIM, &claim.name));
    // A pod may be found twice, so the entries are deduplicated by key.
    let entries = BTreeMap::from_iter(
        scan.pods_on(&machine.name)
            .chain(claim_users)
            .map(|entry| (entry.key.as_str(), entry)),
    );
    let pods = entries
        .into_values()
        .filter(|entry| scan.try_charge_memory(entry))
        .filter_map(|entry| Some((entry, scan.decode::<Pod>(entry)?)));
    pods.filter(|(_, pod)| !is_terminal(pod)).collect()
}

/// The pod's claims. Ephemeral volumes are left out, because a replacement gets new ones.
fn claims(pod: &Pod) -> impl Iterator<Item = ObjectName> {
    let sources = pod.spec.iter().flat_map(|spec| &spec.volumes).flatten();
    sources.filter_map(|volume| {
        Some(ObjectName::new(
            pod.metadata.namespace(),
            &volume.persistent_volume_claim.as_ref()?.claim_name,
        ))
    })
}

/// The recovery of a pod that is not fenced, or whose volume stays blocked despite fencing. `kind`
/// and `spec` are its workload's. `None` if the pod was already evicted and blocks nothing.
fn recovery_by_eviction(
    pod: &Pod,
    kind: &str,
    spec: &Value,
    has_blocked_claim: bool,
) -> Option<Recovery> {
    let is_evicted = pod.metadata.deletion_timestamp.is_some();
    let taint = unreachable("NoExecute");
    let mut tolerations = pod.spec.iter().flat_map(|spec| &spec.tolerations).flatten();
    // The pod's first toleration of that taint decides after how many seconds the pod is evicted.
    let seconds = match tolerations.find(|toleration| tolerates(toleration, &taint)) {
        Some(toleration) if !is_evicted => match toleration.toleration_seconds {
            Some(seconds) => seconds,
            None => return Some(Recovery::ToleratesForever),
        },
        // The pod is evicted at once, or was evicted already.
        _ => 0,
    };
    // On a failed node, an evicted pod stays `Terminating`. In the first three cases, its
    // replacement has to wait for it.
    if kind == "StatefulSet" {
        Some(Recovery::NeedsConfirmedStop("name"))
    } else if spec["podReplacementPolicy"] == "Failed" {
        Some(Recovery::NeedsConfirmedStop("place in the Job"))
    } else if has_blocked_claim {
        Some(Recovery::NeedsConfirmedStop("volume"))
    } else if is_evicted {
        // The pod is already replaced, and can only hold up a Recreate rollout.
        (spec["strategy"]["type"] == "Recreate").then_some(Recovery::BlocksRollout)
    } else {
        let rebinding = may_return_to_node(pod, &[unreachable("NoSchedule"), taint]);
        Some(rebinding.unwrap_or(Recovery::Evicted(seconds.max(0))))
    }
}

/// Returns [`Recovery::RebindsToNode`] if the pod tolerates all `taints`. These are the failed
/// node's taints at the time when the replacement is scheduled.
fn may_return_to_node(pod: &Pod, taints: &[Taint]) -> Option<Recovery> {
    let tolerations = pod.spec.as_ref()?.tolerations.as_ref()?;
    let is_tolerated = |taint: &Taint| {
        tolerations
            .iter()
            .any(|toleration| tolerates(toleration, taint))
    };
    let key = taints.first()?.key.clone();
    taints
        .iter()
        .all(is_tolerated)
        .then_some(Recovery::RebindsToNode(key))
}
