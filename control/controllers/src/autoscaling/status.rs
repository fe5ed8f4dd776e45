//! Builds an autoscaler's status. As in upstream, a condition's `lastTransitionTime` changes only
//! when the condition changes between True and False.

use caravel_api::time;
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition, HorizontalPodAutoscalerStatus,
    MetricStatus,
};

use super::sleep::Sleep;

/// The condition that is True if the autoscaler, and not a user, scaled the target to zero.
const SCALED_TO_ZERO: &str = "ScaledToZero";

/// Whether this autoscaler has scaled its target to zero.
pub fn is_scaled_to_zero(hpa: &HorizontalPodAutoscaler) -> bool {
    let mut conditions = hpa
        .status
        .iter()
        .flat_map(|status| &status.conditions)
        .flatten()
        .peekable();
    if conditions.peek().is_none() {
        // The status may have been lost in a restore, as from a backup of release 0.4. Fall back to
        // the annotation `caravel.io/scale-to-zero`, which `Sleep::of` reads.
        return Sleep::of(hpa).is_asleep;
    }
    conditions.any(|condition| condition.type_ == SCALED_TO_ZERO && condition.status == "True")
}

/// A status that is being built.
#[derive(Clone, Debug, PartialEq)]
pub struct Draft {
    pub status: HorizontalPodAutoscalerStatus,
    generation: Option<i64>,
    now: Timestamp,
}

impl Draft {
    /// Starts from the autoscaler's stored status.
    pub fn of(hpa: &HorizontalPodAutoscaler, now: Timestamp) -> Self {
        Self {
            status: hpa.status.clone().unwrap_or_default(),
            generation: hpa.metadata.generation,
            now,
        }
    }

    /// Sets the condition of type `kind`.
    pub fn condition(&mut self, kind: &str, is_true: bool, reason: &str, message: &str) {
        let status = if is_true { "True" } else { "False" };
        let conditions = self.status.conditions.get_or_insert_default();
        let at = conditions
            .iter()
            .position(|condition| condition.type_ == kind);
        let at = at.unwrap_or_else(|| {
            conditions.push(HorizontalPodAutoscalerCondition {
                type_: kind.to_owned(),
                ..HorizontalPodAutoscalerCondition::default()
            });
            conditions.len() - 1
        });
        let condition = &mut conditions[at];
        if condition.status != status {
            condition.last_transition_time = Some(time::time(self.now));
            condition.status = status.to_owned();
        }
        condition.reason = Some(reason.to_owned());
        condition.message = Some(message.to_owned());
        condition.observed_generation = self.generation;
    }

    /// Sets the condition `ScaledToZero`.
    pub fn scaled_to_zero(&mut self, is_true: bool) {
        let (reason, message) = if is_true {
            (
                "ScaledToZero",
                "the HPA controller scaled the workload to zero",
            )
        } else {
            (
                "NotScaledToZero",
                "the HPA controller did not scale the workload to zero",
            )
        };
        self.condition(SCALED_TO_ZERO, is_true, reason, message);
    }

    /// Records the current replica count and metrics. `desired` is `None` if no replica count was
    /// decided and applied.
    pub fn set_observed(&mut self, current: i32, desired: Option<i32>, metrics: Vec<MetricStatus>) {
        self.status.current_replicas = (current != 0).then_some(current);
        self.status.current_metrics = (!metrics.is_empty()).then_some(metrics);
        self.status.observed_generation = self.generation;
        if let Some(desired) = desired {
            self.status.desired_replicas = desired;
            if desired != current {
                self.status.last_scale_time = Some(time::time(self.now));
            }
        }
    }
}

/// Whether the autoscaler already has this status.
pub fn has_status(hpa: &HorizontalPodAutoscaler, status: &HorizontalPodAutoscalerStatus) -> bool {
    hpa.status.as_ref().is_some_and(|stored| stored == status)
}
