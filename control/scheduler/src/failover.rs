//! Simulates where the pods of a failed node would be scheduled, with the real filters, scores and
//! preemption. It writes nothing.

use std::cmp::Reverse;
use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_controllers::engine::writes::action::name_of;
use caravel_controllers::node::health::UNREACHABLE;
use caravel_store::Snapshot;
use k8s_openapi::api::core::v1::{Node, Pod, Taint};

use crate::cache::budgets::Budgets;
use crate::cache::cluster::Cluster;
use crate::cache::deadline::Deadline;
use crate::cache::pod_info::PodInfo;
use crate::cache::policies::must_avoid_stock_kubelets;
use crate::config::Config;
use crate::devices::Devices;
use crate::volumes::Volumes;
use crate::{decide, explain, pending, preemption};

const OUT_OF_TIME: Placement = Placement::Unknown("the simulation ran out of time");

#[derive(Clone, Debug, PartialEq)]
pub enum Placement {
    Fits {
        node: String,
        preempted: Vec<ObjectName>,
    },
    /// No node is feasible. The value is the message that the pending pod would get.
    Unschedulable(String),
    /// The placement could not be simulated, for this reason.
    Unknown(&'static str),
}

/// A pod of the failed node, which its controller would replace.
pub struct Displaced<'a> {
    pub pod: &'a Pod,
    /// Whether the pod stays `Terminating` beside its replacement, and so still counts for
    /// anti-affinity.
    pub lingers: bool,
}

pub struct Simulation<'a> {
    objects: &'a Snapshot,
    config: &'a Config,
    deadline: Deadline,
    /// The scheduler's cache of nodes and their pods.
    cluster: Cluster,
    budgets: Budgets,
    /// The previous state of each pod that a simulated failure has changed. It is used to restore
    /// `cluster` afterwards, because copying `cluster` for each failed node would take quadratic
    /// time.
    undo: Vec<(ObjectName, Option<Arc<PodInfo>>)>,
}

impl<'a> Simulation<'a> {
    /// Reads all nodes and pods. Returns `None` if any of them cannot be decoded.
    pub fn new(objects: &'a Snapshot, config: &'a Config, deadline: Deadline) -> Option<Self> {
        Some(Self {
            objects,
            config,
            deadline,
            cluster: pending::cluster(objects, deadline).ok()?,
            budgets: Budgets::read(objects),
            undo: Vec::new(),
        })
    }

    /// Simulates the failure of `node`, and returns the placement of each pod's replacement.
    /// Replacements are scheduled in order of priority, and extenders are not called.
    /// `self.cluster` is restored afterwards.
    pub fn fail(&mut self, node: &Node, pods: &[Displaced<'_>]) -> Vec<Placement> {
        // A failed node stays in the cluster, and so remains a topology domain.
        let mut failed = node.clone();
        failed
            .spec
            .get_or_insert_default()
            .taints
            .get_or_insert_default()
            .extend([
                unreachable("NoSchedule"),
                unreachable("NoExecute"),
                fenced(),
            ]);
        self.cluster.set_node(&failed);
        // Remove the node's pods. A lingering pod is put back as terminating.
        for displaced in pods {
            let removed = self.remove(&name_of(displaced.pod));
            if displaced.lingers
                && let Some(old) = removed
            {
                self.cluster.set_pod(PodInfo {
                    terminating: true,
                    ..(*old).clone()
                });
            }
        }
        // Schedule the replacements, highest priority first.
        let mut order = Vec::from_iter(0..pods.len());
        order.sort_by_key(|index| {
            Reverse(
                pods[*index]
                    .pod
                    .spec
                    .as_ref()
                    .map(caravel_pod::spec::priority),
            )
        });
        let mut placements = vec![OUT_OF_TIME; pods.len()];
        for index in self.deadline.until_expired(order) {
            let placement = self.replace(pods[index].pod);
            // A search that the deadline has interrupted has an incomplete result.
            if !self.deadline.has_passed() {
                placements[index] = placement;
            }
        }
        self.restore_pods();
        self.cluster.set_node(node);
        placements
    }

    /// Undoes the changes of pods in the cache, the latest change first.
    fn restore_pods(&mut self) {
        while let Some((name, old)) = self.undo.pop() {
            match old {
                Some(old) => self.cluster.set_pod((*old).clone()),
                None => self.cluster.remove_pod(&name),
            }
        }
    }

    fn remove(&mut self, name: &ObjectName) -> Option<Arc<PodInfo>> {
        let old = self.cluster.placed_pod(name).cloned();
        self.cluster.remove_pod(name);
        self.undo.push((name.clone(), old.clone()));
        old
    }

    /// Schedules the replacement of `old`, with preemption if necessary.
    fn replace(&mut self, old: &Pod) -> Placement {
        let Some(profile) = self.config.profile(old) else {
            return Placement::Unknown("another scheduler places it");
        };
        let pod = Arc::new(replacement(old));
        let mut view = profile.view(&pod, self.objects);
        view.deadline = self.deadline;
        // The simulation has no writes in flight that would reserve a claim or a volume.
        let is_claim_pending = |_: &ObjectName| false;
        let is_volume_taken = |_: &str| false;
        let devices = Devices::read(
            &pod,
            &view.requests,
            view.args.binding_timeout,
            self.objects,
            &is_claim_pending,
        );
        // The pod needs devices from ResourceClaims, or has a claim that no node can satisfy.
        if devices.demand.is_some() || devices.refusal.is_some() {
            return Placement::Unknown("resource claims are not simulated");
        }
        let Ok(volumes) = Volumes::read(&pod, self.objects, &is_volume_taken) else {
            return Placement::Unknown("its claims cannot be decoded");
        };
        view.volumes = volumes;
        view.avoids_stock_kubelets = must_avoid_stock_kubelets(&pod, self.objects, &self.cluster);
        let first_node = 0;
        let no_extenders = None;
        let mut pick_first_of_tied = |_count: usize| 0;
        let (node, victims) =
            match decide::search(profile, &view, &self.cluster, first_node, no_extenders) {
                Ok(feasible) => {
                    let best = decide::best(
                        profile,
                        &view,
                        &self.cluster,
                        &feasible.nodes,
                        no_extenders,
                        &mut pick_first_of_tied,
                    );
                    (best.name.clone(), Vec::new())
                }
                Err(refusal) => {
                    let candidates = preemption::candidates(
                        profile,
                        &view,
                        &self.cluster,
                        &refusal,
                        &self.budgets,
                        first_node,
                    );
                    match candidates.ok().and_then(preemption::cheapest) {
                        Some(cheapest) => (cheapest.node, cheapest.pods),
                        None => return Placement::Unschedulable(explain::explain(&refusal, "")),
                    }
                }
            };
        let preempted = Vec::from_iter(victims.iter().map(|victim| victim.name.clone()));
        for name in &preempted {
            self.remove(name);
        }
        self.undo.push((view.name.clone(), None));
        self.cluster.assume(&view, &node);
        Placement::Fits { node, preempted }
    }
}

/// A taint that a node gets when its heartbeats stop.
pub fn unreachable(effect: &str) -> Taint {
    Taint {
        key: UNREACHABLE.to_owned(),
        effect: effect.to_owned(),
        ..Taint::default()
    }
}

/// The taint that a node gets when its missed Lease renewals have stopped the pods that opted in to
/// *fencing*. That may be long before the node is marked unreachable.
pub fn fenced() -> Taint {
    Taint {
        key: caravel_pod::fencing::TAINT.to_owned(),
        effect: "NoSchedule".to_owned(),
        ..Taint::default()
    }
}

fn replacement(old: &Pod) -> Pod {
    let mut pod = old.clone();
    pod.status = None;
    pod.metadata.deletion_timestamp = None;
    // A `+` is invalid in names, so this cannot collide with a real pod.
    pod.metadata.name.get_or_insert_default().push('+');
    let spec = pod.spec.get_or_insert_default();
    spec.node_name = None;
    // The replacement gets new ephemeral volumes wherever it runs.
    spec.volumes
        .get_or_insert_default()
        .retain(|volume| volume.ephemeral.is_none());
    pod
}
