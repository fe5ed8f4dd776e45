//! The PostFilter phase: a pod without a feasible node preempts others. If that is not possible, it
//! is *parked*: set aside until a change in the cluster can make it schedulable.
//!
//! A pending pod has two forms: `StoredPod` is the whole object, and `PodView` has the fields that
//! scheduling depends on. `push_step` queues work, such as a write, that is executed later.

use std::sync::Arc;

use caravel_store::Snapshot;
use tokio::time::Instant;

use super::{Scheduler, TIMED_OUT};
use crate::cache::budgets::Budgets;
use crate::cache::pod::PodView;
use crate::cache::pod_info::PodInfo;
use crate::config::profile::Profile;
use crate::decide::{EXTENDER, Refusal};
use crate::engine::held_pod::StoredPod;
use crate::engine::reporting::UNSCHEDULABLE;
use crate::engine::step::Work;
use crate::explain::PREEMPTION;
use crate::explain::explain;
use crate::extender::Proposal;
use crate::preemption::{Victims, candidates, cheapest};

impl Scheduler {
    /// Handles a pod for which every node was rejected. `refusal` has the reason for each node.
    ///
    /// It searches for *candidates*: nodes on which the pod would fit after deleting some pods of
    /// lower priority, the *victims*. If there are candidates, `preempt` chooses one. Extenders may
    /// review the candidates first, and `review_finished` then calls `preempt`.
    pub(super) fn post_filter(
        &mut self,
        pod: &StoredPod,
        profile: &Profile,
        view: PodView,
        refusal: &Refusal,
        snapshot: &Snapshot,
        now: Instant,
    ) {
        // If the pod's device allocations made nodes infeasible, release them instead of
        // preempting.
        if self.deallocate(pod, &view, refusal) {
            return;
        }
        let began = Instant::now();
        let search = if self.waits_for_victims(&view, refusal) {
            Err("not eligible due to a terminating pod on the nominated node.".to_owned())
        } else {
            // The PodDisruptionBudgets do not yet count the victims that are being deleted.
            let mut budgets = Budgets::read(snapshot);
            for victim in self.victims_in_flight.values().flatten() {
                budgets.spend(victim);
            }
            // Start the search for candidate nodes at a random position.
            let start = caravel_host::random::range(0..=refusal.node_count);
            let search = candidates(profile, &view, &self.cluster, refusal, &budgets, start);
            if search.is_err() {
                self.drop_nomination(&view.name, now);
            }
            search
        };
        if profile.preempts {
            let status = if search.is_ok() {
                "Success"
            } else {
                "Unschedulable"
            };
            self.pod_metrics
                .metrics
                .extension_point("PostFilter", &profile.name, status, began);
            self.pod_metrics.metrics.preemptions.inc();
        }
        let extenders_review_victims = self
            .config
            .extenders_of(&pod.decode())
            .any(|extender| !extender.preempt_verb.is_empty());
        match search {
            Ok(found) if extenders_review_victims => {
                let proposal = found.into_iter().map(|victims| {
                    let uids = victims.pods.iter().map(|pod| pod.uid.clone()).collect();
                    (victims.node, (uids, victims.violations))
                });
                self.push_step(
                    pod,
                    Work::ReviewByExtenders(proposal.collect(), explain(refusal, "")),
                );
            }
            // `explain` builds the message that says why no node is feasible.
            Ok(found) => self.preempt(pod, found, explain(refusal, ""), snapshot, now),
            Err(_) if view.deadline.has_passed() => self.fail(pod, TIMED_OUT, now),
            // Preemption cannot help.
            Err(why) => {
                self.report(pod, UNSCHEDULABLE, &explain(refusal, &why));
                // No event announces that an extender would now accept a node, so the pod is
                // retried after its back-off.
                let is_refused_by_extender = refusal
                    .verdicts
                    .values()
                    .any(|unfit| unfit.plugin == EXTENDER);
                if is_refused_by_extender {
                    self.retry(&view.name, now);
                    return;
                }
                self.queue.unschedulable(&view.name, now);
                self.parked.add(view, refusal);
            }
        }
    }

    /// Continues a preemption with the candidate nodes and victims that the extenders returned. A
    /// node is dropped if one of its victims is not on that node, or does not have a lower priority
    /// than the pod.
    pub(super) fn review_finished(
        &mut self,
        pod: &StoredPod,
        proposal: Proposal,
        message: String,
        snapshot: &Snapshot,
        now: Instant,
    ) {
        let priority = pod
            .decode()
            .spec
            .as_ref()
            .map_or(0, caravel_pod::spec::priority);
        // `violations` is the number of victims whose deletion violates a PodDisruptionBudget.
        let reviewed = proposal
            .into_iter()
            .filter_map(|(node, (uids, violations))| {
                let placed = self.cluster.node(&node)?.pods.values();
                let pods: Vec<_> = placed
                    .filter(|other| other.priority < priority && uids.contains(&other.uid))
                    .cloned()
                    .collect();
                (!pods.is_empty() && pods.len() == uids.len()).then_some(Victims {
                    node,
                    pods,
                    violations,
                })
            });
        self.preempt(pod, reviewed.collect(), message, snapshot, now);
    }

    /// Nominates the pod for the cheapest candidate, and preempts its victims. The pod stays out of
    /// the queue until the deletions are written, so that it cannot choose victims twice.
    fn preempt(
        &mut self,
        pod: &StoredPod,
        found: Vec<Victims>,
        message: String,
        snapshot: &Snapshot,
        now: Instant,
    ) {
        let name = pod.name();
        self.drop_nomination(&name, now);
        let (Some(view), Some(Victims { node, mut pods, .. })) =
            (self.pending_pods.get(&name).cloned(), cheapest(found))
        else {
            // The extenders' review has left no candidate.
            self.report(
                pod,
                UNSCHEDULABLE,
                &format!("{message} {PREEMPTION}the extenders accepted no victims."),
            );
            return self.retry(&name, now);
        };
        // Pods of lower priority lose their nomination for the node, and are scheduled again.
        let outranked = self
            .cluster
            .nominees(&node)
            .filter(|other| other.priority < view.priority);
        for other in outranked.cloned().collect::<Vec<_>>() {
            self.drop_nomination(&other.name, now);
            self.queue.requeue(&other.name, "ForceActivate", now);
        }
        self.cluster.nominate(&view, &node);
        self.pod_metrics.finish(&name, "unschedulable");
        self.pod_metrics.metrics.victims.observe(pods.len() as f64);
        // Do not delete a victim twice.
        let is_being_deleted = |victim: &PodInfo| {
            let mut in_flight = self.victims_in_flight.values().flatten();
            victim.terminating || in_flight.any(|other| other.uid == victim.uid)
        };
        pods.retain(|victim| !is_being_deleted(victim));
        // Skip a victim that is already gone, or whose name a new pod has taken.
        let stored = |victim: &Arc<PodInfo>| {
            let (stored_pod, _) = StoredPod::get(snapshot, &victim.name)?;
            (stored_pod.uid() == victim.uid).then_some(stored_pod)
        };
        let victims = pods.iter().filter_map(stored).collect();
        self.victims_in_flight.insert(view.info.uid, pods);
        self.push_step(
            pod,
            Work::Preempt {
                node,
                message,
                victims,
            },
        );
    }

    /// Whether pods of lower priority are still terminating on the nominated node, and preemption
    /// can still make that node feasible.
    fn waits_for_victims(&self, view: &PodView, refusal: &Refusal) -> bool {
        let Some(nominated) = self.cluster.nomination(&view.name) else {
            return false;
        };
        let verdict = refusal.verdicts.get(nominated);
        let preemption_can_help = verdict.is_some_and(|unfit| !unfit.unresolvable);
        if !preemption_can_help {
            return false;
        }
        let Some(node) = self.cluster.node(nominated) else {
            return false;
        };
        let mut placed = node.pods.values();
        placed.any(|other| other.terminating && other.priority < view.priority)
    }
}
