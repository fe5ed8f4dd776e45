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

/// The inputs of one scaling decision.
pub struct Observed {
    pub hpa: Arc<HorizontalPodAutoscaler>,
    pub scale: Result<Scale, String>,
    /// The target's pods.
    pub pods: Result<Vec<Outline<Pod>>, SelectorError>,
    /// The reading of each metric in the spec. It is empty if the decision needs no metrics.
    pub readings: Vec<Result<Reading, String>>,
    /// The Services whose requests wake the target. If there are none, no request can wake it.
    pub waking_services: Vec<String>,
    /// Whether one of those Services has requests.
    pub is_in_use: bool,
    /// The number of active pods on unreachable nodes. It is counted only if the target may scale
    /// to zero.
    pub pods_on_unreachable_nodes: i32,
}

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

/// The result of an evaluation. If `rescale` is set, the caller attempts the rescale, and then
/// completes the decision with [`Decision::record_rescale`].
#[derive(Clone, Debug, PartialEq)]
pub struct Decision {
    pub rescale: Option<Rescale>,
    pub events: Vec<HpaEvent>,
    /// The annotation to store: the waking Services, and whether the target is asleep.
    ///
    /// - A target is asleep at zero replicas, and from the start of the drain.
    /// - It is awake again after a scale-up, or if the scale-down to zero fails.
    /// - If the scale cannot be read, the target keeps its stored state.
    /// - If a user scaled the target to zero, the annotation is removed.
    pub sleep: Sleep,
    /// The names of the pods that have load according to any metric. A scale-down should delete
    /// them last.
    pub loaded: BTreeSet<String>,
    /// Whether the target is at zero replicas, but its last pod is not deleted yet. That pod must
    /// get no request, so the target stays asleep until the pod is gone.
    has_leftover_pod: bool,
    /// The status that is being built.
    draft: Draft,
    metrics: Vec<MetricStatus>,
}

/// A change of the target's size, and the reason for it.
#[derive(Clone, Debug, PartialEq)]
pub struct Rescale {
    pub from: i32,
    pub to: i32,
    pub why: String,
}

/// An Event to emit for the autoscaler.
#[derive(Clone, Debug, PartialEq)]
pub struct HpaEvent {
    pub warning: bool,
    pub reason: &'static str,
    pub message: String,
}

/// Makes the decision, in these steps:
///
/// 1. [`precheck`] handles the cases that need no metrics. Steps 2 and 3 are then skipped.
/// 2. [`Decision::propose_size`] computes the size that the metrics propose.
/// 3. [`Decision::limit_size`] applies the stabilization windows, policies and bounds to that size.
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
        events: Vec::new(),
        sleep: Sleep::default(),
        loaded: BTreeSet::new(),
        has_leftover_pod: false,
        draft: Draft::of(&seen.hpa, now),
        metrics: Vec::new(),
    };
    // Take the drain's start time out of `memory`, which cancels the drain. Step 4 puts the time
    // back if the target should still scale to zero.
    let drain_start = memory.draining.take();
    let was_asleep = Sleep::of(&seen.hpa).is_asleep;
    let annotation = |is_asleep| Sleep::new(seen.waking_services.clone(), is_asleep);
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
    decision.has_leftover_pod = scale.spec_replicas == 0 && pods.any(|pod| is_active(pod));
    // If another autoscaler selects the same pods, not even `minReplicas` and `maxReplicas` are
    // enforced: two autoscalers with different bounds would undo each other's changes forever.
    // `propose_size` fails in that case, and reports the conflict.
    let prechecked = match &seen.pods {
        Err(error) if error.reason == AMBIGUOUS => Precheck::Measure,
        _ => precheck(seen, scale),
    };
    let (mut to, why) = match prechecked {
        Precheck::KnownSize(to, why) => {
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
        Precheck::Measure => match decision.propose_size(seen, scale, tuning, now) {
            Ok((wanted, metric)) => {
                // Pods on unreachable nodes serve nothing, so if there is any demand, the target
                // needs at least one pod besides those.
                let wanted = if wanted > 0 || seen.is_in_use {
                    wanted.max(seen.pods_on_unreachable_nodes + 1)
                } else {
                    0
                };
                decision.limit_size(&seen.hpa, scale, (wanted, metric), memory, tuning, at)
            }
            Err(error) => {
                decision
                    .events
                    .push(warning("FailedComputeMetricsReplicas", error));
                let metrics = std::mem::take(&mut decision.metrics);
                decision
                    .draft
                    .set_observed(scale.spec_replicas, None, metrics);
                return decision;
            }
        },
    };
    if to == 0 && scale.spec_replicas > 0 && !seen.waking_services.is_empty() {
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

/// The result of the checks that come before any metric is read.
#[derive(Clone, Debug, PartialEq)]
pub enum Precheck {
    /// The size must be computed from the metrics.
    Measure,
    /// A user scaled the target to zero, which disables autoscaling.
    Disabled,
    /// The new size is known without reading any metric. The text is the reason.
    KnownSize(i32, &'static str),
}

/// Runs the checks that need no metrics.
pub fn precheck(seen: &Observed, scale: &Scale) -> Precheck {
    let hpa = &seen.hpa;
    let (min, max) = (hpa.spec.min_replicas.unwrap_or(1), hpa.spec.max_replicas);
    match scale.spec_replicas {
        0 if !scale.is_autoscaled_to_zero && !is_scaled_to_zero(hpa) => Precheck::Disabled,
        replicas if replicas > max => {
            Precheck::KnownSize(max, "Current number of replicas above Spec.MaxReplicas")
        }
        replicas if replicas < min => {
            Precheck::KnownSize(min, "Current number of replicas below Spec.MinReplicas")
        }
        // Like `minReplicas`, a wake-up needs no metrics and is subject to no scaling policy.
        replicas if seen.is_in_use && (replicas == 0 || Sleep::of(hpa).is_asleep) => {
            Precheck::KnownSize(replicas.max(1), "A request is waiting for a pod")
        }
        // There are requests, but no reachable pod can serve them.
        replicas
            if seen.is_in_use && replicas == seen.pods_on_unreachable_nodes && replicas < max =>
        {
            Precheck::KnownSize(replicas + 1, "All pods are on unreachable nodes")
        }
        _ => Precheck::Measure,
    }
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
                if to != 0 && !self.has_leftover_pod {
                    self.sleep.is_asleep = false;
                }
                self.draft.set_observed(from, Some(to), metrics);
                self.events.push(HpaEvent {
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
                self.events.push(warning("FailedRescale", message));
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
        self.events.push(warning("FailedGetScale", error));
    }

    /// Returns the largest size that any metric proposes, and that metric's name. It also records
    /// the metrics' statuses, and the conditions and Events that result.
    fn propose_size(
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
                self.events.push(warning(error.event, &error.message));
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
        // If this is still false after all metrics, the workload is idle and is scaled to zero.
        let mut must_keep_a_pod = seen.hpa.spec.min_replicas != Some(0);
        for (index, spec) in specs.iter().enumerate() {
            let reading = seen.readings.get(index).unwrap_or(&unread);
            match measure(spec, reading, &calculator) {
                Ok(proposal) => {
                    self.metrics.push(proposal.status);
                    self.loaded.extend(proposal.loaded);
                    // CPU and memory propose 1 even for an idle workload, which is not demand.
                    let replicas_when_idle = i32::from(proposes_one_pod_when_idle(spec, seen));
                    // `ratio` is the metric's value divided by its target value.
                    if proposal.ratio >= 1.0 || proposal.replicas > replicas_when_idle {
                        must_keep_a_pod = true;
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
                    self.events.push(warning(why.reason, &why.message));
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
                let may_scale_to_zero = !must_keep_a_pod && failed.is_empty();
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
    fn limit_size(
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
        let (reason, message) = limited.able_to_scale;
        self.draft.condition("AbleToScale", true, reason, message);
        let (is_limited, reason, message) = limited.scaling_limited;
        self.draft
            .condition("ScalingLimited", is_limited, reason, message);
        (limited.replicas, why)
    }
}

/// Whether this metric's proposal of one pod may come from an idle workload:
///
/// - Memory: always, because an idle pod still uses memory.
/// - CPU: only if a request can wake the target. Otherwise CPU usage is the only sign of work.
/// - Any metric that is not a pod's resource, such as a queue's length: never.
fn proposes_one_pod_when_idle(spec: &MetricSpec, seen: &Observed) -> bool {
    let of_pod = spec.resource.as_ref().map(|resource| &resource.name);
    let of_container = spec
        .container_resource
        .as_ref()
        .map(|resource| &resource.name);
    let name = of_pod.or(of_container);
    name.is_some_and(|name| name == "memory" || !seen.waking_services.is_empty())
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

fn warning(reason: &'static str, message: impl Into<String>) -> HpaEvent {
    HpaEvent {
        warning: true,
        reason,
        message: message.into(),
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
