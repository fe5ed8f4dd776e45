//! Predicts what a machine's failure means for each workload: whether its pods are replaced, and
//! whether it stays available meanwhile.
//!
//! An [`AffectedPod`] runs on the machine, or needs a volume that is stored there. Its [`Recovery`]
//! says what the controllers would do about it, and its [`Placement`] says where a simulated
//! scheduler puts its replacement.

mod resident;

use super::data::Volumes;
use super::machine::Machine;
use super::report::{Impact, Outcome};
use crate::report::{Reference, count};
use crate::scan::Scan;
use caravel_api::time;
use caravel_pod::status::is_ready;
use caravel_scheduler::failover::{Displaced, Placement, Simulation};
use resident::{AffectedPod, Recovery};
use std::collections::BTreeMap;

/// An outcome, its explanation and its remedy. The outcome `Stranded` means that the pod is not
/// replaced until a person acts or the machine returns.
type Verdict = (Outcome, String, String);

pub(super) fn impacts(
    scan: &Scan<'_>,
    machine: &Machine,
    volumes: &Volumes,
    simulation: Option<&mut Simulation<'_>>,
    has_quorum: bool,
) -> Vec<Impact> {
    let affected_pods = resident::all(scan, machine, volumes);
    let displaced = Vec::from_iter(
        affected_pods
            .iter()
            .filter(|affected| affected.needs_scheduling())
            .map(|affected| Displaced {
                pod: &affected.pod,
                // An evicted pod stays `Terminating`, and so still counts for anti-affinity.
                lingers: matches!(affected.recovery, Recovery::Evicted(_)),
            }),
    );
    // Simulate the node's failure. This gives one placement for each displaced pod, in order.
    let placements = simulation
        .zip(machine.node.as_ref())
        .map(|(simulation, node)| simulation.fail(node, &displaced));
    let mut placements = placements.into_iter().flatten();
    let mut workloads = BTreeMap::<&Reference, Vec<(&AffectedPod, Verdict)>>::new();
    for affected in &affected_pods {
        let placement = if affected.needs_scheduling() {
            placements.next()
        } else {
            None
        };
        let mut verdict = verdict(affected, placement, machine);
        // Without a quorum no pod is replaced, which overrides every outcome that is milder than
        // `Unschedulable`. Milder outcomes compare as greater.
        if !has_quorum && verdict.0 > Outcome::Unschedulable {
            verdict = (
                Outcome::Stranded,
                "Without a quorum, nothing replaces it.".to_owned(),
                String::new(),
            );
        }
        workloads
            .entry(&affected.workload)
            .or_default()
            .push((affected, verdict));
    }
    workloads.into_values().filter_map(impact).collect()
}

/// Combines the verdicts of one workload's pods. The worst one decides.
fn impact(pods: Vec<(&AffectedPod, Verdict)>) -> Option<Impact> {
    let lost_pods = count(pods.len(), "pod");
    let ready_here = pods
        .iter()
        .filter(|(affected, _)| is_ready(&affected.pod))
        .count();
    let (affected, (mut outcome, mut detail, mut remedy)) =
        pods.into_iter().min_by_key(|(_, verdict)| verdict.0)?;
    if let Some(ready) = affected.ready_replicas {
        let elsewhere = ready.saturating_sub(ready_here);
        detail = format!("It loses {lost_pods}, and has {elsewhere} ready elsewhere. {detail}");
        if outcome == Outcome::Interrupted && elsewhere > 0 {
            outcome = Outcome::Survives;
            remedy.clear();
        }
    }
    let mut volumes = affected
        .pod
        .spec
        .iter()
        .flat_map(|spec| &spec.volumes)
        .flatten();
    if volumes.any(|volume| volume.host_path.is_some()) {
        detail += " The files of its hostPath volumes stay on this machine.";
    }
    Some(Impact::new(
        outcome,
        affected.workload.clone(),
        &detail,
        remedy,
    ))
}

fn verdict(affected: &AffectedPod, placement: Option<Placement>, machine: &Machine) -> Verdict {
    let stranded =
        |detail: &str, remedy: &str| (Outcome::Stranded, detail.to_owned(), remedy.to_owned());
    let unknown = |why: &str| {
        (
            Outcome::Unknown,
            format!("Its recovery is not predicted: {why}."),
            String::new(),
        )
    };
    let taint_remedy = format!(
        "once the machine is surely off: `kubectl taint node {} node.kubernetes.io/out-of-service=nodeshutdown:NoExecute`",
        machine.name
    );
    let advice = |if_up, if_down| if machine.is_down { if_down } else { if_up };
    match (&affected.recovery, placement) {
        (Recovery::NoController, _) => stranded(
            "No controller replaces it.",
            advice(
                "run it as a Deployment",
                "create it again from its manifest",
            ),
        ),
        (Recovery::PinnedToNode, _) => stranded(
            "Its template names this node.",
            "remove nodeName from its template",
        ),
        (Recovery::NeedsData(claim), _) => stranded(
            &format!("Its claim {claim} is stored on this machine."),
            advice("", "bring the machine back, or recover that claim"),
        ),
        (Recovery::BlocksRollout, _) => stranded(
            "It was replaced, but any Recreate rollout must wait for the old pod.",
            &taint_remedy,
        ),
        (_, Some(Placement::Unschedulable(why))) => (
            Outcome::Unschedulable,
            why,
            "add a node, or relax its requests or placement rules".to_owned(),
        ),
        (Recovery::ToleratesForever, _) => {
            let name = caravel_api::ObjectMetaExt::name(&affected.pod.metadata);
            let delete = format!(
                "`kubectl delete pod {name} -n {}`",
                affected.workload.namespace
            );
            let remedy = if machine.is_down {
                &delete
            } else {
                "give that toleration tolerationSeconds"
            };
            stranded("It tolerates an unreachable node for ever.", remedy)
        }
        (Recovery::RebindsToNode(key), _) => stranded(
            &format!(
                "It tolerates the taint {key}:NoSchedule, so its replacement may be bound to this machine and stay Pending."
            ),
            "narrow that toleration to the taints that the pod needs",
        ),
        (Recovery::NeedsConfirmedStop(what), _) => stranded(
            &format!("The pod keeps its {what} until it is known to have stopped."),
            advice(
                "annotate its pods with `caravel.io/fencing: lease`",
                taint_remedy.as_str(),
            ),
        ),
        (Recovery::OtherController, _) => {
            unknown("its controller is not built in, or you may not list it")
        }
        (_, Some(Placement::Unknown(why))) => unknown(why),
        (_, None) => unknown("its Node is deleted, or an object cannot be decoded"),
        (_, Some(Placement::Fits { node, preempted })) if !preempted.is_empty() => {
            let names = Vec::from_iter(preempted.iter().map(ToString::to_string)).join(", ");
            (
                Outcome::Preempts,
                format!("It fits on {node} only by preempting {names}."),
                "add a node".to_owned(),
            )
        }
        (Recovery::Fenced(seconds), Some(Placement::Fits { node, .. })) => {
            let detail = format!(
                "It is fenced after {}, and fits on {node}.",
                time::human(*seconds)
            );
            (Outcome::Interrupted, detail, String::new())
        }
        (Recovery::Evicted(seconds), Some(Placement::Fits { node, .. })) => {
            let detail = format!(
                "It is replaced {} after the node is NotReady, and fits on {node}.",
                time::human(*seconds)
            );
            (
                Outcome::Interrupted,
                detail,
                advice("run a replica on another node", taint_remedy.as_str()).to_owned(),
            )
        }
    }
}
