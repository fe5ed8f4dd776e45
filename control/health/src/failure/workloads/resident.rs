//! Predicts what the controllers would do about each pod if a node failed. Whether a replacement
//! can be scheduled is decided elsewhere. A `Scan` reads the cluster with the permissions of the
//! user who requested the prediction, and within a memory budget.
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
const BY_CLAIM: Index = ("health-claims", |entry| {
    let mentions_claim = str::from_utf8(&entry.json).is_ok_and(|json| json.contains("claimName"));
    let pod = mentions_claim.then(|| entry.decode::<Pod>().ok()).flatten();
    pod.iter()
        .flat_map(|pod| claims(pod))
        .map(|claim| claim.name)
        .collect()
});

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
    /// The string names that thing in the report, such as `name` for a StatefulSet's pod.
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
    let lease = scan
        .listable_kind(LEASES)
        .and_then(|_| scan.get(LEASES, "kube-node-lease", &machine.name));
    let coverage = lease.and_then(|lease| Coverage::of(&*scan.decode::<Lease>(lease)?));
    let pods = affected(scan, machine, volumes);
    let is_covered = |pod: &Pod| {
        coverage
            .as_ref()
            .is_some_and(|coverage| coverage.pods.contains(pod.metadata.uid()))
    };
    // An exclusive claim can be used on only one node at a time. If a pod that fencing does not
    // cover uses the claim, the claim stays blocked, even for covered pods that share it.
    let uncovered = pods
        .iter()
        .filter(|(_, pod)| !is_covered(pod))
        .flat_map(|(_, pod)| claims(pod));
    let blocked_claims = BTreeSet::from_iter(uncovered.filter(|claim| volumes.is_exclusive(claim)));
    let mut owners = BTreeMap::new();
    let affected_pods = pods.into_iter().filter_map(|(entry, pod)| {
        let controller = entry.meta.controller();
        // The controller of a mirror pod is its Node.
        if controller.is_some_and(|owner| matches!(owner.kind.as_str(), "DaemonSet" | "Node"))
            || (scan.is_being_deleted(entry) && !machine.is_down)
        {
            return None;
        }
        let workload = scan.workload_of(entry);
        let owner: &Option<Value> = owners.entry(workload.clone()).or_insert_with(|| {
            scan.listable_kind(&workload.resource)
                .filter(|_| workload.kind != "Pod")?;
            let owner = scan.get(&workload.resource, &workload.namespace, &workload.name)?;
            scan.try_charge_memory(owner).then(|| scan.parse(owner))?
        });
        let local_claim = claims(&pod).find(|claim| volumes.is_stored_on(machine, claim));
        let pod_coverage = coverage.as_ref().filter(|_| is_covered(&pod));
        let has_blocked_claim = claims(&pod).any(|claim| blocked_claims.contains(&claim));
        // `fenced()` is the taint that a node gets once it has had to stop its covered pods.
        let recovery = match (owner, local_claim, pod_coverage) {
            (_, Some(claim), _) => Recovery::NeedsData(claim.name),
            _ if controller.is_none() => Recovery::NoController,
            (None, ..) => Recovery::OtherController,
            (Some(owner), ..) if owner["spec"]["template"]["spec"]["nodeName"] == machine.name => {
                Recovery::PinnedToNode
            }
            (.., Some(coverage)) if !has_blocked_claim => may_return_to_node(&pod, &[fenced()])
                .unwrap_or(Recovery::Fenced(coverage.seconds.into())),
            (Some(owner), ..) => unfenced(&pod, &workload.kind, &owner["spec"], has_blocked_claim)?,
        };
        let ready_field = if workload.kind == "Job" {
            "ready"
        } else {
            "readyReplicas"
        };
        let ready_replicas = owner
            .as_ref()
            .map(|owner| owner["status"][ready_field].as_u64().unwrap_or(0) as usize);
        Some(AffectedPod {
            pod,
            workload,
            ready_replicas,
            recovery,
        })
    });
    affected_pods.collect()
}

/// The unfinished pods on the machine, and the other unfinished pods that need a volume that is
/// stored on the machine.
fn affected<'a>(
    scan: &Scan<'a>,
    machine: &Machine,
    volumes: &Volumes,
) -> Vec<(&'a Arc<Entry>, Arc<Pod>)> {
    let claim_users = volumes
        .claims_on(machine)
        .flat_map(|claim| scan.search("pods", Some(&claim.namespace), BY_CLAIM, &claim.name));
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
fn unfenced(pod: &Pod, kind: &str, spec: &Value, has_exclusive_volume: bool) -> Option<Recovery> {
    let is_evicted = pod.metadata.deletion_timestamp.is_some();
    let taint = unreachable("NoExecute");
    let mut tolerations = pod.spec.iter().flat_map(|spec| &spec.tolerations).flatten();
    let toleration = tolerations.find(|toleration| !is_evicted && tolerates(toleration, &taint));
    // A pod without a toleration is evicted at once.
    let Some(seconds) = toleration.map_or(Some(0), |toleration| toleration.toleration_seconds)
    else {
        return Some(Recovery::ToleratesForever);
    };
    if kind == "StatefulSet" {
        Some(Recovery::NeedsConfirmedStop("name"))
    } else if spec["podReplacementPolicy"] == "Failed" {
        Some(Recovery::NeedsConfirmedStop("place in the Job"))
    } else if has_exclusive_volume {
        Some(Recovery::NeedsConfirmedStop("volume"))
    } else if is_evicted {
        (spec["strategy"]["type"] == "Recreate").then_some(Recovery::BlocksRollout)
    } else {
        may_return_to_node(pod, &[unreachable("NoSchedule"), taint])
            .or(Some(Recovery::Evicted(seconds.max(0))))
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
