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
    /// Handles a pod for which every node was rejected.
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
        let found = if self.waits_for_victims(&view, refusal) {
            Err("not eligible due to a terminating pod on the nominated node.".to_owned())
        } else {
            let mut budgets = Budgets::read(snapshot);
            self.victims_in_flight
                .values()
                .flatten()
                .for_each(|victim| budgets.spend(victim));
            // Start the search for candidate nodes at a random position.
            let start = caravel_host::random::range(0..=refusal.nodes);
            candidates(profile, &view, &self.cluster, refusal, &budgets, start)
                .inspect_err(|_| self.drop_nomination(&view.name, now))
        };
        if profile.preempts {
            let status = if found.is_ok() {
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
        match found {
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
            Ok(found) => self.preempt(pod, found, explain(refusal, ""), snapshot, now),
            Err(_) if view.deadline.has_passed() => self.fail(pod, TIMED_OUT, now),
            Err(why) => {
                self.report(pod, UNSCHEDULABLE, &explain(refusal, &why));
                // No event announces that an extender would now accept a node, so the pod is
                // retried after its back-off.
                if refusal
                    .verdicts
                    .values()
                    .any(|unfit| unfit.plugin == EXTENDER)
                {
                    return self.retry(&view.name, now);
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
        let found = proposal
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
        self.preempt(pod, found.collect(), message, snapshot, now);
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
        pods.retain(|victim| {
            !victim.terminating
                && !self
                    .victims_in_flight
                    .values()
                    .flatten()
                    .any(|other| other.uid == victim.uid)
        });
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
        let node = self.cluster.nomination(&view.name);
        let node = node.filter(|node| {
            refusal
                .verdicts
                .get(*node)
                .is_some_and(|unfit| !unfit.unresolvable)
        });
        let mut placed = node
            .and_then(|node| self.cluster.node(node))
            .into_iter()
            .flat_map(|node| node.pods.values());
        placed.any(|other| other.terminating && other.priority < view.priority)
    }
}
