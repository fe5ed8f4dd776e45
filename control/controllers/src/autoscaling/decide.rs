//! Decides on one HorizontalPodAutoscaler from what was observed: its target's new size (replica
//! count) if any, its status, and its Events. This module does no I/O.
//!
//! The largest size that any metric proposes wins. While any metric is unavailable, the target is
//! not scaled in. Follows `reconcileAutoscaler` of `pkg/controller/podautoscaler/horizontal.go`.
//!
//! Unlike in upstream, an HTTP request can *wake* a target with `minReplicas: 0`, which scales it
//! from zero to one replica. Scaling such a target to zero takes two steps:
//!
//! 1. An annotation of the autoscaler marks the target as *asleep*. The built-in Ingress proxies
//!    then hold new requests for the target's Services.
//! 2. After a short wait, the *drain*, the last pod is removed. The drain gives the proxies time to
//!    report requests that are already in flight.

use std::collections::BTreeSet;
use std::sync::Arc;

use caravel_api::quantity::Quantity;
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{
    HPAScalingRules, HorizontalPodAutoscaler, HorizontalPodAutoscalerStatus, MetricSpec,
    MetricStatus,
};
use k8s_openapi::api::core::v1::Pod;

use super::Tuning;
use super::inputs::measure::{Reading, measure};
use super::inputs::selection::{AMBIGUOUS, SelectorError};
use super::limits::{Bounds, limit};
use super::memory::{Memory, Moment};
use super::replicas::{ReplicaCalculator, Tolerance};
use super::sleep::{DRAIN, Sleep};
use super::status::{Draft, is_scaled_to_zero};
use crate::query::outline::Outline;
use crate::workload::pods::is_active;

/// The scale of an autoscaler's target.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Scale {
    /// The target's `spec.replicas`.
    pub spec_replicas: i32,
    /// The target's `status.replicas`.
    pub status_replicas: i32,
    pub selector: String,
    /// Whether the target has the annotation `caravel.io/autoscaled-to-zero`, which shows that an
    /// autoscaler, and not a user, scaled the target to zero.
    pub is_autoscaled_to_zero: bool,
    pub resource_version: Option<String>,
}

/// The inputs of one scaling decision.
pub struct Observed {
    pub hpa: Arc<HorizontalPodAutoscaler>,
    pub scale: Result<Scale, String>,
    /// The target's pods.
    pub pods: Result<Vec<Outline<Pod>>, SelectorError>,
    /// The reading of each metric in the spec. It is empty if the decision needs no metrics.
    pub readings: Vec<Result<Reading, String>>,
    /// The Services whose requests wake the target from zero replicas.
    pub services: Vec<String>,
    /// Whether one of those Services has requests.
    pub is_in_use: bool,
    /// The number of active pods on unreachable nodes. It is counted only if the target may scale
    /// to zero.
    pub pods_on_lost_nodes: i32,
}

/// An Event to emit for the autoscaler.
#[derive(Clone, Debug, PartialEq)]
pub struct HpaEvent {
    pub warning: bool,
    pub reason: &'static str,
    pub message: String,
}

fn warning(reason: &'static str, message: impl Into<String>) -> HpaEvent {
    HpaEvent {
        warning: true,
        reason,
        message: message.into(),
    }
}

/// A change of the target's size, and the reason for it.
#[derive(Clone, Debug, PartialEq)]
pub struct Rescale {
    pub from: i32,
    pub to: i32,
    pub why: String,
}

/// The result of an evaluation. If `rescale` is set, the caller attempts the rescale, and then
/// completes the decision with [`Decision::record_rescale`].
#[derive(Clone, Debug, PartialEq)]
pub struct Decision {
    pub rescale: Option<Rescale>,
    pub notes: Vec<HpaEvent>,
    /// The annotation to store: the target's Services, and whether the target is asleep.
    pub sleep: Sleep,
    /// The names of the pods that have load according to any metric. A scale-down should delete
    /// them last.
    pub loaded: BTreeSet<String>,
    /// Whether the target is at zero replicas, but its last pod is not deleted yet. That pod must
    /// get no request, so the target stays asleep until the pod is gone.
    has_doomed_pod: bool,
    /// The status that is being built.
    draft: Draft,
    metrics: Vec<MetricStatus>,
}

/// The result of the checks that come before any metric is read.
#[derive(Clone, Debug, PartialEq)]
pub enum Precheck {
    /// The size must be computed from the metrics.
    Measure,
    /// A user scaled the target to zero, which disables autoscaling.
    Disabled,
    /// The new size is known without reading any metric. The text is the reason.
    Bound(i32, &'static str),
}

/// Runs the checks that need no metrics.
pub fn precheck(seen: &Observed, scale: &Scale) -> Precheck {
    let hpa = &seen.hpa;
    let (min, max) = (hpa.spec.min_replicas.unwrap_or(1), hpa.spec.max_replicas);
    match scale.spec_replicas {
        0 if !scale.is_autoscaled_to_zero && !is_scaled_to_zero(hpa) => Precheck::Disabled,
        replicas if replicas > max => {
            Precheck::Bound(max, "Current number of replicas above Spec.MaxReplicas")
        }
        replicas if replicas < min => {
            Precheck::Bound(min, "Current number of replicas below Spec.MinReplicas")
        }
        // Like `minReplicas`, a wake-up needs no metrics and is subject to no scaling policy.
        replicas if seen.is_in_use && (replicas == 0 || Sleep::of(hpa).is_asleep) => {
            Precheck::Bound(replicas.max(1), "A request is waiting for a pod")
        }
        // There are requests, but no reachable pod can serve them.
        replicas if seen.is_in_use && replicas == seen.pods_on_lost_nodes && replicas < max => {
            Precheck::Bound(replicas + 1, "All pods are on unreachable nodes")
        }
        _ => Precheck::Measure,
    }
}

/// Makes the decision, in these steps:
///
/// 1. [`precheck`] handles the cases that need no metrics. Steps 2 and 3 are then skipped.
/// 2. [`Decision::measure`] computes the size that the metrics propose.
/// 3. [`Decision::limit`] applies the stabilization windows, policies and bounds to that size.
/// 4. If requests can wake the target, a scale-down to zero is postponed until the drain is over.
///
/// `memory` holds the autoscaler's recent recommendations and rescales. `at` is the monotonic time
/// that `memory` uses, and `now` is the wall-clock time for the status and the age of pods.
pub fn decide(
    seen: &Observed,
    memory: &mut Memory,
    tuning: &Tuning,
    at: Moment,
    now: Timestamp,
) -> Decision {
    let mut decision = Decision {
        rescale: None,
        notes: Vec::new(),
        sleep: Sleep::default(),
        loaded: BTreeSet::new(),
        has_doomed_pod: false,
        draft: Draft::of(&seen.hpa, now),
        metrics: Vec::new(),
    };
    // Take the drain's start time out of `memory`, which cancels the drain. Step 4 puts the time
    // back if the target should still scale to zero.
    let drain_start = memory.draining.take();
    let was_asleep = Sleep::of(&seen.hpa).is_asleep;
    let annotation = |is_asleep| Sleep::new(seen.services.clone(), is_asleep);
    decision.update_scaled_to_zero(seen);
    let scale = match &seen.scale {
        Ok(scale) => scale,
        Err(error) => {
            decision.sleep = annotation(was_asleep);
            decision.record_unreadable_scale(error);
            return decision;
        }
    };
    let message = "the HPA controller was able to get the target's current scale";
    decision
        .draft
        .condition("AbleToScale", true, "SucceededGetScale", message);
    decision.sleep = annotation(scale.spec_replicas == 0);
    let mut pods = seen.pods.iter().flatten();
    decision.has_doomed_pod = scale.spec_replicas == 0 && pods.any(|pod| is_active(pod));
    // If another autoscaler selects the same pods, not even `minReplicas` and `maxReplicas` are
    // enforced: two autoscalers with different bounds would undo each other's changes forever.
    // Measuring fails in that case, and reports the conflict.
    let prechecked = match &seen.pods {
        Err(error) if error.reason == AMBIGUOUS => Precheck::Measure,
        _ => precheck(seen, scale),
    };
    let (mut to, why) = match prechecked {
        Precheck::Bound(to, why) => {
            if scale.spec_replicas == 0 {
                // Record the new size as a recommendation. The scale-down stabilization window then
                // keeps the woken target from being scaled back to zero at once.
                memory.recommend(at, to);
            }
            (to, why.to_owned())
        }
        Precheck::Disabled => {
            decision.sleep = Sleep::default();
            let message = "scaling is disabled since the replica count of the target is zero";
            decision
                .draft
                .condition("ScalingActive", false, "ScalingDisabled", message);
            (0, String::new())
        }
        Precheck::Measure => match decision.measure(seen, scale, tuning, now) {
            Ok((wanted, metric)) => {
                // Pods on unreachable nodes serve nothing, so if there is any demand, the target
                // needs at least one pod besides those.
                let wanted = if wanted > 0 || seen.is_in_use {
                    wanted.max(seen.pods_on_lost_nodes + 1)
                } else {
                    0
                };
                decision.limit(&seen.hpa, scale, (wanted, metric), memory, tuning, at)
            }
            Err(error) => {
                decision
                    .notes
                    .push(warning("FailedComputeMetricsReplicas", error));
                let metrics = std::mem::take(&mut decision.metrics);
                decision
                    .draft
                    .set_observed(scale.spec_replicas, None, metrics);
                return decision;
            }
        },
    };
    if to == 0 && scale.spec_replicas > 0 && !seen.services.is_empty() {
        // Step 4. The drain counts only the time in which the proxies hold requests. So it starts
        // over until the stored annotation says that the target is asleep.
        let since = match drain_start {
            Some(start) if was_asleep => start,
            _ => at,
        };
        decision.sleep = annotation(true);
        if at < since + DRAIN {
            to = scale.spec_replicas;
            memory.draining = Some(since);
        }
    }
    if to == scale.spec_replicas {
        let metrics = std::mem::take(&mut decision.metrics);
        decision.draft.set_observed(to, Some(to), metrics);
    } else {
        let from = scale.spec_replicas;
        decision.rescale = Some(Rescale { from, to, why });
        if to == 0 {
            // The caller stores this condition before it scales the target to zero.
            decision.draft.scaled_to_zero(true);
        }
    }
    decision
}

impl Decision {
    /// The status to write. With a rescale, it is incomplete until the result has been recorded.
    pub fn status(&self) -> &HorizontalPodAutoscalerStatus {
        &self.draft.status
    }

    /// Records the result of the rescale in the status and the Events.
    pub fn record_rescale(&mut self, result: Result<(), String>) {
        let Some(Rescale { from, to, why }) = self.rescale.clone() else {
            return;
        };
        let metrics = std::mem::take(&mut self.metrics);
        match result {
            Ok(()) => {
                let done =
                    format!("the HPA controller was able to update the target scale to {to}");
                self.draft
                    .condition("AbleToScale", true, "SucceededRescale", &done);
                self.draft.scaled_to_zero(to == 0);
                // A target that was scaled up is awake, unless an old pod has yet to be deleted.
                if to != 0 && !self.has_doomed_pod {
                    self.sleep.is_asleep = false;
                }
                self.draft.set_observed(from, Some(to), metrics);
                self.notes.push(HpaEvent {
                    warning: false,
                    reason: "SuccessfulRescale",
                    message: format!("New size: {to}; reason: {why}"),
                });
            }
            Err(error) => {
                let failed =
                    format!("the HPA controller was unable to update the target scale: {error}");
                self.draft
                    .condition("AbleToScale", false, "FailedUpdateScale", &failed);
                // The target keeps its old size, so it stays asleep only if that size is zero.
                if from != 0 {
                    self.sleep.is_asleep = false;
                }
                self.draft.set_observed(from, None, metrics);
                let message = format!("New size: {to}; reason: {why}; error: {error}");
                self.notes.push(warning("FailedRescale", message));
            }
        }
    }

    /// Updates the condition `ScaledToZero` if an autoscaler has scaled the target to zero. The
    /// condition is true unless the target is known to have replicas again.
    fn update_scaled_to_zero(&mut self, seen: &Observed) {
        let scale = seen.scale.as_ref().ok();
        if is_scaled_to_zero(&seen.hpa) || scale.is_some_and(|scale| scale.is_autoscaled_to_zero) {
            let has_replicas = scale.is_some_and(|scale| scale.spec_replicas != 0);
            self.draft.scaled_to_zero(!has_replicas);
        }
    }

    fn record_unreadable_scale(&mut self, error: &str) {
        let message =
            format!("the HPA controller was unable to get the target's current scale: {error}");
        self.draft
            .condition("AbleToScale", false, "FailedGetScale", &message);
        self.notes.push(warning("FailedGetScale", error));
    }

    /// Returns the largest size that any metric proposes, and that metric's name. It also records
    /// the metrics' statuses, and the conditions and Events that result.
    fn measure(
        &mut self,
        seen: &Observed,
        scale: &Scale,
        tuning: &Tuning,
        now: Timestamp,
    ) -> Result<(i32, String), String> {
        let pods = match &seen.pods {
            Ok(pods) => pods,
            Err(error) => {
                self.draft
                    .condition("ScalingActive", false, error.reason, &error.condition);
                self.notes.push(warning(error.event, &error.message));
                return Err(error.message.clone());
            }
        };
        let calculator = ReplicaCalculator {
            pods,
            spec_replicas: scale.spec_replicas,
            status_replicas: scale.status_replicas,
            tolerance: tolerance(&seen.hpa, tuning),
            tuning,
            now,
        };
        let specs = seen.hpa.spec.metrics.as_deref().unwrap_or_default();
        let unread = Err("the metric was not read".to_owned());
        let mut largest: Option<(i32, String)> = None;
        let mut failed = Vec::new();
        // `needs_pod` prevents scaling to zero.
        let mut needs_pod = seen.hpa.spec.min_replicas != Some(0);
        for (index, spec) in specs.iter().enumerate() {
            let reading = seen.readings.get(index).unwrap_or(&unread);
            match measure(spec, reading, &calculator) {
                Ok(proposal) => {
                    self.metrics.push(proposal.status);
                    self.loaded.extend(proposal.loaded);
                    let replicas_when_idle = i32::from(measures_idle_pods(spec, seen));
                    // `ratio` is the metric's value divided by its target value.
                    if proposal.ratio >= 1.0 || proposal.replicas > replicas_when_idle {
                        needs_pod = true;
                    }
                    // The first of equal proposals wins, except that any proposal replaces one of
                    // zero.
                    let is_largest = match largest {
                        None | Some((0, _)) => true,
                        Some((replicas, _)) => proposal.replicas > replicas,
                    };
                    if is_largest {
                        largest = Some((proposal.replicas, proposal.name));
                    }
                }
                Err(why) => {
                    self.metrics.push(MetricStatus::default());
                    self.notes.push(warning(why.reason, &why.message));
                    failed.push(why);
                }
            }
        }
        // A scale-down requires all metrics, since a missing one might need more pods.
        let largest =
            largest.filter(|(replicas, _)| failed.is_empty() || *replicas >= scale.spec_replicas);
        match (largest, failed.first()) {
            (Some((replicas, name)), _) => {
                let message = format!(
                    "the HPA was able to successfully calculate a replica count from {name}"
                );
                self.draft
                    .condition("ScalingActive", true, "ValidMetricFound", &message);
                let may_scale_to_zero = !needs_pod && failed.is_empty();
                Ok((if may_scale_to_zero { 0 } else { replicas }, name))
            }
            (None, Some(why)) => {
                let message = format!(
                    "the HPA was unable to compute the replica count: {}",
                    why.message
                );
                self.draft
                    .condition("ScalingActive", false, why.reason, &message);
                let (bad, all) = (failed.len(), specs.len());
                Err(format!(
                    "invalid metrics ({bad} invalid out of {all}), first error is: {}",
                    why.context
                ))
            }
            (None, None) => Err("the autoscaler has no metrics".to_owned()),
        }
    }

    /// Applies the stabilization windows, policies and bounds to the size that the metrics propose.
    /// Returns the resulting size, and the reason for the rescale.
    fn limit(
        &mut self,
        hpa: &HorizontalPodAutoscaler,
        scale: &Scale,
        (wanted, metric): (i32, String),
        memory: &mut Memory,
        tuning: &Tuning,
        at: Moment,
    ) -> (i32, String) {
        let why = match wanted.cmp(&scale.spec_replicas) {
            std::cmp::Ordering::Greater => format!("{metric} above target"),
            std::cmp::Ordering::Less => "All metrics below target".to_owned(),
            std::cmp::Ordering::Equal => String::new(),
        };
        let bounds = Bounds {
            min: hpa.spec.min_replicas.unwrap_or(1),
            max: hpa.spec.max_replicas,
        };
        let behavior = hpa.spec.behavior.as_ref();
        let window = tuning.downscale_window;
        let limited = limit(
            behavior,
            &bounds,
            scale.spec_replicas,
            wanted,
            memory,
            at,
            window,
        );
        let (reason, message) = limited.able;
        self.draft.condition("AbleToScale", true, reason, message);
        let (is_limited, reason, message) = limited.limited;
        self.draft
            .condition("ScalingLimited", is_limited, reason, message);
        (limited.replicas, why)
    }
}

/// Whether this metric proposes one pod even for an idle workload. Such a proposal must not prevent
/// scaling to zero.
///
/// An idle pod still uses memory and a little CPU. But if no request can wake the target, CPU usage
/// is the only sign of work, so it is not treated as idle usage.
fn measures_idle_pods(spec: &MetricSpec, seen: &Observed) -> bool {
    let of_pod = spec.resource.as_ref().map(|resource| &resource.name);
    let of_container = spec
        .container_resource
        .as_ref()
        .map(|resource| &resource.name);
    let name = of_pod.or(of_container);
    name.is_some_and(|name| name == "memory" || !seen.services.is_empty())
}

/// Returns the tolerances from the autoscaler's `spec.behavior`, or the cluster's default.
fn tolerance(hpa: &HorizontalPodAutoscaler, tuning: &Tuning) -> Tolerance {
    let tolerance_of = |rules: Option<&HPAScalingRules>| {
        let text = rules.and_then(|rules| rules.tolerance.as_ref());
        let quantity = text.and_then(|text| Quantity::parse(&text.0).ok());
        quantity.map_or(tuning.tolerance, |quantity| quantity.nanos() as f64 / 1e9)
    };
    let behavior = hpa.spec.behavior.as_ref();
    Tolerance {
        down: tolerance_of(behavior.and_then(|behavior| behavior.scale_down.as_ref())),
        up: tolerance_of(behavior.and_then(|behavior| behavior.scale_up.as_ref())),
    }
}

#[cfg(test)]
mod demand_tests;
#[cfg(test)]
mod noise_tests;
#[cfg(test)]
mod table_tests;
#[cfg(test)]
mod tests;
