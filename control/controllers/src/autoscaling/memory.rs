//! An autoscaler's recent recommendations and rescales, which stabilization windows and scaling
//! policies are computed from.
//!
//! Both are kept only in the leader's memory. A new leader acts as if the current replica count had
//! just been recommended, so that it does not scale down too early. The new leader reads past
//! rescales from the [`History`], which is an annotation of the autoscaler.
//!
//! In this file, `at` is the current monotonic time, and `now` is the current wall-clock time.

use std::collections::VecDeque;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscalerStatus;

use super::history::History;

/// The longest stabilization window that the API accepts.
pub const LONGEST_WINDOW: Duration = Duration::from_secs(3600);
/// The maximum length of each list, beyond which the oldest entries are dropped. It covers the longest window even with
/// an evaluation every second.
const MAX_ENTRIES: usize = 4096;

/// A monotonic time, as the duration since an arbitrary start.
pub type Moment = Duration;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Memory {
    /// The sizes that the metrics recommended, before any limit was applied.
    recommended: VecDeque<(Moment, i32)>,
    /// The rescales, each as the number of replicas added, which is negative for a scale-down.
    changes: VecDeque<(Moment, i32)>,
    /// The same rescales with wall-clock times, which are stored for the next leader.
    pub history: History,
    /// The time at which draining began. A target is drained before it is scaled to zero: the
    /// Ingress proxies hold new requests, so that the last pods can be stopped safely.
    pub draining: Option<Moment>,
    /// Whether the controller has already rewritten the target's missing annotation
    /// `caravel.io/autoscaled-to-zero`. Some kinds of target accept that write but drop the
    /// annotation, and would otherwise be written at every evaluation.
    pub has_annotated: bool,
}

impl Memory {
    /// The memory for the first evaluation of an autoscaler whose target has `current` replicas in its spec.
    pub fn begin(
        status: Option<&HorizontalPodAutoscalerStatus>,
        current: i32,
        at: Moment,
        now: Timestamp,
    ) -> Self {
        let mut memory = Self::default();
        memory.recommend(at, current);
        // Right after a rescale, the status has the old size as `currentReplicas` and the new one
        // as `desiredReplicas`, so the rescale can be inferred from it.
        let last_rescale = status.and_then(|status| {
            let since = now.duration_since(status.last_scale_time.as_ref()?.0);
            let since = Duration::try_from(since).unwrap_or_default();
            let by = status.desired_replicas - status.current_replicas.unwrap_or(0);
            (by != 0).then_some((at.checked_sub(since)?, by))
        });
        memory.changes.extend(last_rescale);
        memory
    }

    /// Replaces the change that was inferred from the status with the stored history, if there is one.
    #[must_use]
    pub fn with_history(mut self, history: History, at: Moment, now: Timestamp) -> Self {
        if !history.0.is_empty() {
            let changes = history.0.iter().filter_map(|(then, by)| {
                let since = Duration::try_from(now.duration_since(*then)).unwrap_or_default();
                Some((at.checked_sub(since)?, *by))
            });
            self.changes = changes.collect();
        }
        Memory { history, ..self }
    }

    pub fn recommend(&mut self, at: Moment, replicas: i32) {
        // If the previous recommendation was the same, replace it. Every window that contains the
        // older entry also contains the newer one.
        if self
            .recommended
            .back()
            .is_some_and(|(_, last)| *last == replicas)
        {
            self.recommended.pop_back();
        }
        push_bounded(&mut self.recommended, (at, replicas));
    }

    /// Records a rescale.
    pub fn record_rescale(&mut self, at: Moment, by: i32) {
        push_bounded(&mut self.changes, (at, by));
    }

    /// The sizes that were recommended within `window` before `at`.
    pub fn recommended(&self, at: Moment, window: Duration) -> impl Iterator<Item = i32> {
        within(&self.recommended, at, window)
    }

    /// The net change of replicas within `period` before `at`.
    pub fn net_change(&self, at: Moment, period: Duration) -> i32 {
        within(&self.changes, at, period).fold(0, i32::saturating_add)
    }
}

fn push_bounded(list: &mut VecDeque<(Moment, i32)>, (at, value): (Moment, i32)) {
    while list.len() >= MAX_ENTRIES
        || list
            .front()
            .is_some_and(|(then, _)| at.saturating_sub(*then) > LONGEST_WINDOW)
    {
        list.pop_front();
    }
    list.push_back((at, value));
}

fn within(
    list: &VecDeque<(Moment, i32)>,
    at: Moment,
    window: Duration,
) -> impl Iterator<Item = i32> {
    let recent = move |(then, _): &&(Moment, i32)| at.saturating_sub(*then) < window;
    list.iter()
        .rev()
        .take_while(recent)
        .map(|(_, value)| *value)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn queries_cover_their_window_and_old_entries_are_dropped() {
        let mut memory = Memory::default();
        for second in 0..5000 {
            memory.recommend(SECOND * second, second as i32);
            memory.record_rescale(SECOND * second, if second % 2 == 0 { 2 } else { -1 });
        }
        let at = SECOND * 4999;
        assert_eq!(
            memory.recommended(at, SECOND * 3).collect::<Vec<_>>(),
            [4999, 4998, 4997]
        );
        assert_eq!(memory.recommended(at, Duration::ZERO).count(), 0);
        assert_eq!(memory.net_change(at, SECOND * 4), 2);
        assert_eq!(memory.recommended.len(), 3601);
    }

    #[test]
    fn a_new_leader_infers_the_last_rescale_from_the_status() {
        let status = |current, desired| HorizontalPodAutoscalerStatus {
            current_replicas: Some(current),
            desired_replicas: desired,
            last_scale_time: Some(caravel_api::time::time(
                "2026-01-01T00:00:50Z".parse().unwrap(),
            )),
            ..HorizontalPodAutoscalerStatus::default()
        };
        let now = "2026-01-01T00:01:00Z".parse().unwrap();
        let memory = Memory::begin(Some(&status(2, 6)), 6, SECOND * 100, now);
        assert_eq!(
            memory.recommended(SECOND * 100, SECOND).collect::<Vec<_>>(),
            [6]
        );
        assert_eq!(
            (
                memory.net_change(SECOND * 100, SECOND * 10),
                memory.net_change(SECOND * 100, SECOND * 11)
            ),
            (0, 4)
        );
        assert_eq!(
            Memory::begin(Some(&status(6, 6)), 6, SECOND * 100, now)
                .changes
                .len(),
            0
        );
    }
}
