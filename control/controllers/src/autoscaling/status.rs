//! What an autoscaler's status says: conditions change their time only with their status, as upstream's do.

use caravel_api::time;
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition, HorizontalPodAutoscalerStatus,
    MetricStatus,
};

use super::sleep::Sleep;

/// The condition that tells a target that its autoscaler scaled to zero from one that a person did.
const SCALED_TO_ZERO: &str = "ScaledToZero";

pub fn is_scaled_to_zero(hpa: &HorizontalPodAutoscaler) -> bool {
    let mut conditions = hpa
        .status
        .iter()
        .flat_map(|it| &it.conditions)
        .flatten()
        .peekable();
    if conditions.peek().is_none() {
        // It was restored without its status. In a backup of release 0.4, the target has no annotation either.
        return Sleep::of(hpa).is_asleep;
    }
    conditions.any(|it| it.type_ == SCALED_TO_ZERO && it.status == "True")
}

/// A status that is being written.
#[derive(Clone, Debug, PartialEq)]
pub struct Draft {
    pub status: HorizontalPodAutoscalerStatus,
    generation: Option<i64>,
    now: Timestamp,
}

impl Draft {
    /// What is said of the autoscaler now.
    pub fn of(hpa: &HorizontalPodAutoscaler, now: Timestamp) -> Self {
        Self {
            status: hpa.status.clone().unwrap_or_default(),
            generation: hpa.metadata.generation,
            now,
        }
    }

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

    /// Sizes and metrics as they were found; `to`: the target was told to have so many.
    pub fn found(&mut self, current: i32, to: Option<i32>, metrics: Vec<MetricStatus>) {
        self.status.current_replicas = (current != 0).then_some(current);
        self.status.current_metrics = (!metrics.is_empty()).then_some(metrics);
        self.status.observed_generation = self.generation;
        if let Some(to) = to {
            self.status.desired_replicas = to;
            if to != current {
                self.status.last_scale_time = Some(time::time(self.now));
            }
        }
    }
}

/// Does the autoscaler say this already?
pub fn is_said(hpa: &HorizontalPodAutoscaler, status: &HorizontalPodAutoscalerStatus) -> bool {
    hpa.status.as_ref().is_some_and(|said| said == status)
}
