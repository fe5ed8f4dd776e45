//! Records the last hour of each HorizontalPodAutoscaler, for the web UI: replicas, metrics with
//! their targets, and the reason for each decision.
//!
//! The record is kept only in the leader's memory, and never affects a decision.

use std::collections::{HashMap, VecDeque};

use caravel_api::ObjectName;
use k8s_openapi::api::autoscaling::v2::{HorizontalPodAutoscaler, HorizontalPodAutoscalerStatus};
use parking_lot::Mutex;
use serde::Serialize;

use super::decide::Decision;
use super::graph_data;
use crate::engine::writes::action::name_of;

/// The resolution: one point is kept for each step.
const STEP_SECONDS: u32 = 15;
/// The number of steps in an hour.
const MAX_POINTS: usize = 240;
const HOUR: u32 = 3600;
const MAX_METRICS: usize = 8;
const MAX_REASONS: usize = 120;
const MAX_REASON_CHARS: usize = 300;

/// The timeline of each autoscaler.
#[derive(Default)]
pub struct Timelines(Mutex<HashMap<ObjectName, Timeline>>);

#[derive(Clone, Debug, Default, Serialize)]
pub struct Timeline {
    #[serde(skip)]
    uid: Option<String>,
    /// The current and the desired number of replicas.
    replicas: Points,
    metrics: Vec<Metric>,
    /// One entry for each rescale, and one whenever the reason for not rescaling changes.
    decisions: VecDeque<Reason>,
}

/// A time series. Each point is a Unix time in seconds, a value and a target.
#[derive(Clone, Debug, Default, Serialize)]
struct Points(VecDeque<(u32, f32, f32)>);

#[derive(Clone, Debug, Serialize)]
struct Metric {
    name: String,
    unit: &'static str,
    points: Points,
}

/// A decision to scale `from` one number of replicas `to` another, or to keep the number.
#[derive(Clone, Debug, Serialize)]
struct Reason {
    at: u32,
    from: i32,
    to: i32,
    reason: Box<str>,
}

impl Points {
    /// Adds a point, which replaces any point of the same step or a later one.
    fn push(&mut self, at: u32, value: f32, target: f32) {
        while self
            .0
            .back()
            .is_some_and(|(last_at, ..)| last_at / STEP_SECONDS >= at / STEP_SECONDS)
        {
            self.0.pop_back();
        }
        if self.0.len() == MAX_POINTS {
            self.0.pop_front();
        }
        self.0.push_back((at, value, target));
    }
}

impl Timelines {
    /// The autoscaler's timeline, which is empty until the autoscaler has been evaluated.
    #[must_use]
    pub fn of(&self, hpa: &HorizontalPodAutoscaler) -> Timeline {
        let all = self.0.lock();
        let own = all.get(&name_of(hpa));
        let own = own.filter(|timeline| timeline.uid == hpa.metadata.uid);
        own.cloned().unwrap_or_default()
    }

    pub(super) fn record(&self, hpa: &HorizontalPodAutoscaler, decision: &Decision, now: i64) {
        let mut all = self.0.lock();
        let timeline = all.entry(name_of(hpa)).or_default();
        if timeline.uid != hpa.metadata.uid {
            *timeline = Timeline::default();
            timeline.uid.clone_from(&hpa.metadata.uid);
        }
        let at = u32::try_from(now).unwrap_or(0);
        timeline.record(hpa, decision.status(), at);
        let from = decision.status().current_replicas.unwrap_or(0);
        // Ignore a rescale that failed. In that case, the status's `desiredReplicas` was not set to
        // the new number.
        let rescale = (decision.rescale.as_ref())
            .filter(|rescale| rescale.to == decision.status().desired_replicas);
        let reason = graph_data::reason(
            decision.status(),
            rescale.map(|rescale| rescale.why.as_str()),
        );
        timeline.record_reason(
            at,
            from,
            rescale.map_or(from, |rescale| rescale.to),
            &reason,
        );
    }

    pub(super) fn remove(&self, name: &ObjectName) {
        self.0.lock().remove(name);
    }

    pub(super) fn clear(&self) {
        *self.0.lock() = HashMap::new();
    }
}

impl Timeline {
    fn record(
        &mut self,
        hpa: &HorizontalPodAutoscaler,
        status: &HorizontalPodAutoscalerStatus,
        at: u32,
    ) {
        let current = status.current_replicas.unwrap_or(0);
        // `desiredReplicas` is zero until a metric could be read.
        let desired = if status.desired_replicas > 0 {
            status.desired_replicas
        } else {
            current
        };
        self.replicas.push(at, current as f32, desired as f32);
        let mut previous_metrics = std::mem::take(&mut self.metrics);
        let specs = hpa.spec.metrics.iter().flatten().take(MAX_METRICS);
        for (index, spec) in specs.enumerate() {
            let measured = status
                .current_metrics
                .as_ref()
                .and_then(|all| all.get(index));
            // Convert the metric to the name, unit, value and target that the graph shows.
            let Some(plotted) = graph_data::metric(spec, measured) else {
                continue;
            };
            let known = previous_metrics
                .iter()
                .position(|metric| metric.name == plotted.name && metric.unit == plotted.unit);
            let mut points = known.map_or_else(Points::default, |position| {
                previous_metrics.remove(position).points
            });
            if let Some(value) = plotted.value {
                points.push(at, value, plotted.target);
            }
            let (name, unit) = (plotted.name, plotted.unit);
            self.metrics.push(Metric { name, unit, points });
        }
    }

    fn record_reason(&mut self, at: u32, from: i32, to: i32, reason: &str) {
        let reason: Box<str> = reason.chars().take(MAX_REASON_CHARS).collect();
        let is_repeated = |last: &Reason| (last.from, last.to, &last.reason) == (from, to, &reason);
        if !self.decisions.back().is_some_and(is_repeated) {
            self.decisions.push_back(Reason {
                at,
                from,
                to,
                reason,
            });
        }
        // Drop the entries that are older than an hour, except the newest of them, which explains
        // the start of the graph.
        while self.decisions.len() > MAX_REASONS
            || (self.decisions.get(1)).is_some_and(|next| next.at.saturating_add(HOUR) < at)
        {
            self.decisions.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn points_cover_an_hour_in_3_kib() {
        let mut points = Points::default();
        (0..2 * HOUR)
            .step_by(5)
            .for_each(|at| points.push(at, 1.0, 2.0));
        assert_eq!((points.0.len(), points.0[0].0), (MAX_POINTS, HOUR + 10));
        assert!(points.0.capacity() * size_of::<(u32, f32, f32)>() <= 3072);
    }

    #[test]
    fn reasons_are_kept_when_they_change_and_expire() {
        let mut timeline = Timeline::default();
        let times = |timeline: &Timeline| {
            timeline
                .decisions
                .iter()
                .map(|decision| decision.at)
                .collect::<Vec<_>>()
        };
        for (at, to, reason) in [(0, 1, "a"), (15, 1, "a"), (30, 2, "b"), (45, 1, "a")] {
            timeline.record_reason(at, 1, to, reason);
        }
        assert_eq!(times(&timeline), [0, 30, 45]);
        timeline.record_reason(HOUR + 40, 1, 1, "a");
        assert_eq!(times(&timeline), [30, 45]);
        (0..1000).for_each(|to| timeline.record_reason(HOUR + 50, 1, to, &"x".repeat(9000)));
        assert_eq!(timeline.decisions.len(), MAX_REASONS);
        assert_eq!(timeline.decisions[0].reason.len(), MAX_REASON_CHARS);
    }
}
