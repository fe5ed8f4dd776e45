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

/// The prediction for one pod.
struct Verdict {
    outcome: Outcome,
    detail: String,
    /// The advice to the user. It may be empty.
    remedy: String,
}

impl Verdict {
    /// The pod is not replaced until a person acts or the machine returns.
    fn stranded(detail: &str, remedy: &str) -> Self {
        Self {
            outcome: Outcome::Stranded,
            detail: detail.to_owned(),
            remedy: remedy.to_owned(),
        }
    }

    fn unknown(why: &str) -> Self {
        Self {
            outcome: Outcome::Unknown,
            detail: format!("Its recovery is not predicted: {why}."),
            remedy: String::new(),
        }
    }
}

/// Returns one impact for each workload that the machine's failure affects:
///
/// 1. `resident::all` finds the affected pods, each with its recovery.
/// 2. The simulation places the replacements of those pods that get one.
/// 3. `judge` combines a pod's recovery and placement, and `impact` a workload's verdicts.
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
    let placements = match (simulation, machine.node.as_ref()) {
        (Some(simulation), Some(node)) => Some(simulation.fail(node, &displaced)),
        _ => None,
    };
    let mut placements = placements.into_iter().flatten();
    let mut workloads = BTreeMap::<&Reference, Vec<(&AffectedPod, Verdict)>>::new();
    for affected in &affected_pods {
        let placement = if affected.needs_scheduling() {
            placements.next()
        } else {
            None
        };
        let mut verdict = judge(affected, placement, machine);
        // Without a quorum no controller runs, so a hopeful verdict becomes `Stranded`. Outcomes
        // are ordered from the worst to the most harmless.
        let is_milder_than_unschedulable = verdict.outcome > Outcome::Unschedulable;
        if !has_quorum && is_milder_than_unschedulable {
            verdict = Verdict::stranded("Without a quorum, nothing replaces it.", "");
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
    let (affected, worst) = pods
        .into_iter()
        .min_by_key(|(_, verdict)| verdict.outcome)?;
    let Verdict {
        mut outcome,
        mut detail,
        mut remedy,
    } = worst;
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

/// Judges one pod. The first matching arm wins, so the order of the arms matters.
fn judge(affected: &AffectedPod, placement: Option<Placement>, machine: &Machine) -> Verdict {
    let taint_remedy = format!(
        "once the machine is surely off: `kubectl taint node {} node.kubernetes.io/out-of-service=nodeshutdown:NoExecute`",
        machine.name
    );
    // A remedy prevents the problem while the machine is up, and repairs it once the machine is
    // down.
    let advice = |if_up, if_down| if machine.is_down { if_down } else { if_up };
    match (&affected.recovery, placement) {
        // With these four recoveries, no replacement is scheduled, so there is no placement.
        (Recovery::NoController, _) => Verdict::stranded(
            "No controller replaces it.",
            advice(
                "run it as a Deployment",
                "create it again from its manifest",
            ),
        ),
        (Recovery::PinnedToNode, _) => Verdict::stranded(
            "Its template names this node.",
            "remove nodeName from its template",
        ),
        (Recovery::NeedsData(claim), _) => Verdict::stranded(
            &format!("Its claim {claim} is stored on this machine."),
            advice("", "bring the machine back, or recover that claim"),
        ),
        (Recovery::BlocksRollout, _) => Verdict::stranded(
            "It was replaced, but any Recreate rollout must wait for the old pod.",
            &taint_remedy,
        ),
        // If the replacement fits nowhere, it does not matter when the pod would be replaced.
        (_, Some(Placement::Unschedulable(why))) => Verdict {
            outcome: Outcome::Unschedulable,
            detail: why,
            remedy: "add a node, or relax its requests or placement rules".to_owned(),
        },
        // In these three cases, the pod is stranded even if its replacement would fit.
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
            Verdict::stranded("It tolerates an unreachable node for ever.", remedy)
        }
        (Recovery::RebindsToNode(key), _) => Verdict::stranded(
            &format!(
                "It tolerates the taint {key}:NoSchedule, so its replacement may be bound to this machine and stay Pending."
            ),
            "narrow that toleration to the taints that the pod needs",
        ),
        (Recovery::NeedsConfirmedStop(what), _) => Verdict::stranded(
            &format!("The pod keeps its {what} until it is known to have stopped."),
            advice(
                "annotate its pods with `caravel.io/fencing: lease`",
                taint_remedy.as_str(),
            ),
        ),
        // In these three cases, the recovery or the placement is not known.
        (Recovery::OtherController, _) => {
            Verdict::unknown("its controller is not built in, or you may not list it")
        }
        (_, Some(Placement::Unknown(why))) => Verdict::unknown(why),
        (_, None) => Verdict::unknown("its Node is deleted, or an object cannot be decoded"),
        // In the remaining cases, the pod is replaced, and its replacement fits.
        (_, Some(Placement::Fits { node, preempted })) if !preempted.is_empty() => {
            let names = Vec::from_iter(preempted.iter().map(ToString::to_string)).join(", ");
            Verdict {
                outcome: Outcome::Preempts,
                detail: format!("It fits on {node} only by preempting {names}."),
                remedy: "add a node".to_owned(),
            }
        }
        (Recovery::Fenced(seconds), Some(Placement::Fits { node, .. })) => {
            let detail = format!(
                "It is fenced after {}, and fits on {node}.",
                time::human(*seconds)
            );
            Verdict {
                outcome: Outcome::Interrupted,
                detail,
                remedy: String::new(),
            }
        }
        (Recovery::Evicted(seconds), Some(Placement::Fits { node, .. })) => {
            let detail = format!(
                "It is replaced {} after the node is NotReady, and fits on {node}.",
                time::human(*seconds)
            );
            Verdict {
                outcome: Outcome::Interrupted,
                detail,
                remedy: advice("run a replica on another node", taint_remedy.as_str()).to_owned(),
            }
        }
    }
}
