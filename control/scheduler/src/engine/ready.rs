//! The active queue, which shares the scheduler's time fairly between namespaces. This module does
//! no I/O, and the caller passes the time.
//!
//! Higher priority goes first, as upstream. Within a priority, the namespace that has used the
//! least time goes first, and within a namespace the oldest pod goes first. So a namespace with one
//! pending pod does not wait behind another's backlog of thousands.
//!
//! Any tenant may use any PriorityClass, so priority alone would let one namespace starve the
//! others. Once a namespace has used [`MAX_LEAD`] more time than another waiting namespace, the
//! namespace with the least time goes first, regardless of priority.
//!
//! ```text
//! namespace a: priority 9, has used 3.0 s     namespace b: priority 0, has used 2.5 s
//! a goes first until it has used more than 3.5 s; then b gets an attempt
//! ```

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use caravel_api::ObjectName;
use jiff::Timestamp;
use tokio::time::Instant;

const MAX_LEAD: Duration = Duration::from_secs(1);
/// A namespace is paused after a scheduling attempt that takes longer than this. An attempt cannot
/// be interrupted, so a series of long ones would keep the other namespaces waiting. The value is
/// higher in a debug build, which is several times slower.
const LONG_ATTEMPT: Duration =
    Duration::from_millis(if cfg!(debug_assertions) { 500 } else { 100 });
/// A pause lasts this factor times the amount by which the attempt exceeded [`LONG_ATTEMPT`].
const PAUSE_FACTOR: u32 = 4;
const LONGEST_PAUSE: Duration = Duration::from_secs(8);

/// The indexes of the two lanes. Pods that need a scheduler extender have a lane of their own, so
/// that [`ActiveQueue::take`] can skip them.
const WITHOUT_EXTENDERS: usize = 0;
const WITH_EXTENDERS: usize = 1;

fn lane_index(uses_extenders: bool) -> usize {
    if uses_extenders {
        WITH_EXTENDERS
    } else {
        WITHOUT_EXTENDERS
    }
}

/// A pod's sort key: higher priority first, then older, then by name.
pub type SortKey = (Reverse<i32>, Option<Timestamp>, ObjectName);

#[derive(Debug, Default)]
struct Namespace {
    /// The namespace's queued pods, by lane.
    pods: [BTreeSet<SortKey>; 2],
    /// The time that the scheduler has spent on its pods.
    used: Duration,
    is_paused: bool,
}

/// The first pod of each namespace that is not paused, in two orders.
#[derive(Debug, Default)]
struct Lane {
    /// Sorted by the pod's priority, and then by the namespace's used time.
    by_priority: BTreeSet<(Reverse<i32>, Duration, SortKey)>,
    /// Sorted by the namespace's used time.
    by_time: BTreeSet<(Duration, SortKey)>,
}

impl Lane {
    fn insert(&mut self, first_pod: &SortKey, used: Duration) {
        let (priority, _, _) = first_pod;
        self.by_priority
            .insert((*priority, used, first_pod.clone()));
        self.by_time.insert((used, first_pod.clone()));
    }

    fn remove(&mut self, first_pod: &SortKey, used: Duration) {
        let (priority, _, _) = first_pod;
        self.by_priority
            .remove(&(*priority, used, first_pod.clone()));
        self.by_time.remove(&(used, first_pod.clone()));
    }
}

#[derive(Debug, Default)]
pub struct ActiveQueue {
    namespaces: HashMap<String, Namespace>,
    lanes: [Lane; 2],
    /// The least time that any waiting namespace has used. A namespace that gets a pod starts from
    /// at least this value. Otherwise one that was long idle would go first until it had caught up.
    floor: Duration,
    /// The namespaces without pods, by used time. They are remembered so that emptying its queue
    /// does not reset a namespace's time. Once `floor` reaches that time, the entry is dropped.
    idle: BTreeSet<(Duration, String)>,
    /// The paused namespaces, each with the end of its pause.
    paused: BTreeSet<(Instant, String)>,
}

impl ActiveQueue {
    pub fn insert(&mut self, sort_key: &SortKey, uses_extenders: bool) {
        let (_, _, pod) = sort_key;
        let floor = self.floor;
        self.update(&pod.namespace, |namespace| {
            namespace.used = namespace.used.max(floor);
            namespace.pods[lane_index(uses_extenders)].insert(sort_key.clone());
        });
    }

    pub fn remove(&mut self, sort_key: &SortKey, uses_extenders: bool) {
        let (_, _, pod) = sort_key;
        self.update(&pod.namespace, |namespace| {
            namespace.pods[lane_index(uses_extenders)].remove(sort_key);
        });
    }

    /// Removes and returns the next pod. Pods that need an extender are skipped unless
    /// `with_extenders` is set.
    pub fn take(&mut self, with_extenders: bool) -> Option<ObjectName> {
        // Find two pods in the usable lanes: the one with the highest priority, and the first pod
        // of the namespace that has used the least time.
        let usable_lanes: &[usize] = if with_extenders {
            &[WITHOUT_EXTENDERS, WITH_EXTENDERS]
        } else {
            &[WITHOUT_EXTENDERS]
        };
        let highest = usable_lanes
            .iter()
            .filter_map(|&lane| Some((self.lanes[lane].by_priority.first()?, lane)));
        let least = usable_lanes
            .iter()
            .filter_map(|&lane| Some((self.lanes[lane].by_time.first()?, lane)));
        let (Some(highest), Some(least)) = (highest.min(), least.min()) else {
            // No pod is waiting, so the used times can be forgotten.
            self.forget_idle(Duration::MAX);
            return None;
        };
        let ((_, used_by_highest, highest_pod), highest_lane) = highest;
        let ((least_used, least_pod), least_lane) = least;
        let is_too_far_ahead = *used_by_highest > *least_used + MAX_LEAD;
        let (sort_key, lane) = if is_too_far_ahead {
            (least_pod.clone(), least_lane)
        } else {
            (highest_pod.clone(), highest_lane)
        };
        self.floor = self.floor.max(*least_used);
        self.forget_idle(self.floor);
        let uses_extenders = lane == WITH_EXTENDERS;
        self.remove(&sort_key, uses_extenders);
        let (_, _, pod) = sort_key;
        Some(pod)
    }

    /// Adds the duration of an attempt to the used time of the namespace `name`, and pauses the
    /// namespace if the attempt was long.
    pub fn charge(&mut self, name: &str, took: Duration, now: Instant) {
        let pause = (took.saturating_sub(LONG_ATTEMPT) * PAUSE_FACTOR).min(LONGEST_PAUSE);
        self.update(name, |namespace| {
            namespace.used += took;
            namespace.is_paused |= !pause.is_zero();
        });
        if !pause.is_zero() {
            self.paused.insert((now + pause, name.to_owned()));
        }
    }

    pub fn next_resume(&self) -> Option<Instant> {
        self.paused.first().map(|(until, _)| *until)
    }

    pub fn resume(&mut self, now: Instant) {
        while self.next_resume().is_some_and(|until| until <= now)
            && let Some((_, name)) = self.paused.pop_first()
        {
            let floor = self.floor;
            self.update(&name, |namespace| {
                namespace.used = namespace.used.max(floor);
                namespace.is_paused = false;
            });
        }
    }

    fn forget_idle(&mut self, up_to: Duration) {
        while self.idle.first().is_some_and(|(used, _)| *used <= up_to)
            && let Some((_, name)) = self.idle.pop_first()
        {
            self.namespaces.remove(&name);
        }
    }

    /// Applies `change` to a namespace, and updates its entries in the lanes or in `idle`.
    fn update(&mut self, name: &str, change: impl FnOnce(&mut Namespace)) {
        let namespace = self.namespaces.entry(name.to_owned()).or_default();
        // The entries are sorted by values that `change` may alter, so remove them first, and
        // insert them again afterwards.
        self.idle.remove(&(namespace.used, name.to_owned()));
        for (lane, pods) in self.lanes.iter_mut().zip(&namespace.pods) {
            if let Some(first) = pods.first() {
                lane.remove(first, namespace.used);
            }
        }
        change(namespace);
        // A paused namespace has no entries, so `take` does not see its pods.
        if namespace.is_paused {
            return;
        }
        for (lane, pods) in self.lanes.iter_mut().zip(&namespace.pods) {
            if let Some(first) = pods.first() {
                lane.insert(first, namespace.used);
            }
        }
        if namespace.pods.iter().all(BTreeSet::is_empty) {
            self.idle.insert((namespace.used, name.to_owned()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn add(queue: &mut ActiveQueue, namespace: &str, priority: i32, count: usize) {
        for number in 0..count {
            let name = ObjectName::new(namespace, number.to_string());
            queue.insert(&(Reverse(priority), None, name), false);
        }
    }

    /// The namespaces of the next attempts, each of which takes `took`.
    fn attempts(
        queue: &mut ActiveQueue,
        took: Duration,
        now: Instant,
    ) -> impl Iterator<Item = String> {
        std::iter::from_fn(move || {
            let namespace = queue.take(true)?.namespace;
            queue.charge(&namespace, took, now);
            Some(namespace)
        })
    }

    /// One namespace's backlog delays another namespace's pod by at most [`MAX_LEAD`].
    #[test]
    fn a_namespaces_scheduling_backlog_delays_other_namespaces_by_a_bounded_time() {
        // The namespace `greedy` has a backlog, and each attempt takes 1 ms. Each case has the
        // backlog's priority, and the number of attempts that a pod of priority 0 in another
        // namespace waits for. A higher priority wins for `MAX_LEAD`, which is 1000 attempts.
        for (priority, waits_for) in [(-1, 0..=0), (0, 0..=1), (1, 1000..=1001)] {
            let (mut queue, now) = (ActiveQueue::default(), Instant::now());
            add(&mut queue, "greedy", priority, 10_000);
            assert_eq!(attempts(&mut queue, MS, now).take(3000).count(), 3000);
            add(&mut queue, "other", 0, 1);
            let before = attempts(&mut queue, MS, now).position(|namespace| namespace == "other");
            assert!(
                waits_for.contains(&before.unwrap()),
                "{priority}: {before:?}"
            );
            assert_eq!(
                attempts(&mut queue, MS, now).count(),
                7000 - before.unwrap()
            );
            assert!(queue.namespaces.is_empty() && queue.idle.is_empty());
        }
    }

    #[test]
    fn fairness_counts_the_time_used_and_not_the_number_of_attempts() {
        let (mut queue, now) = (ActiveQueue::default(), Instant::now());
        add(&mut queue, "costly", 0, 100);
        add(&mut queue, "other", 0, 100);
        // One attempt of 50 ms weighs as much as 50 attempts of 1 ms.
        assert_eq!(attempts(&mut queue, 50 * MS, now).next().unwrap(), "costly");
        assert!(
            attempts(&mut queue, MS, now)
                .take(50)
                .all(|namespace| namespace == "other")
        );
    }

    #[test]
    fn a_slow_scheduling_attempt_throttles_only_its_own_namespace() {
        let (mut queue, now) = (ActiveQueue::default(), Instant::now());
        add(&mut queue, "costly", 9, 2);
        assert_eq!(
            attempts(&mut queue, LONG_ATTEMPT + 100 * MS, now).count(),
            1
        );
        add(&mut queue, "other", 0, 3);
        assert_eq!(attempts(&mut queue, MS, now).count(), 3);
        // The attempt was 100 ms too long, and `PAUSE_FACTOR` is 4.
        assert_eq!(queue.next_resume(), Some(now + 400 * MS));
        queue.resume(now + 400 * MS);
        assert_eq!(attempts(&mut queue, MS, now).count(), 1);
    }
}
