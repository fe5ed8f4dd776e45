//! The scheduling queue. It does no I/O, and the caller passes the time.
//!
//! ```text
//! active --take--> in flight --error--> back-off --delay--> active
//!                      |
//!                      +--no node--> unschedulable --cluster change--> back-off or active
//! ```
//!
//! Active pods are ordered by priority, then by how little of the scheduler's time their namespace
//! has used, then by age. Back-off doubles from 1 s to 10 s, and an unschedulable pod is retried
//! after 5 minutes even without a change. Upstream: `pkg/scheduler/backend/queue`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use caravel_api::ObjectName;
use jiff::Timestamp;
use tokio::time::Instant;

use crate::engine::ready::{ActiveQueue, SortKey};

const UNSCHEDULABLE_TIMEOUT: Duration = Duration::from_secs(300);

/// The queues' names in metrics.
pub const ACTIVE: &str = "active";
pub const BACKOFF: &str = "backoff";
pub const UNSCHEDULABLE: &str = "unschedulable";
/// The event label in metrics for a pod that is requeued after a failed attempt.
pub const ATTEMPT_FAILURE: &str = "ScheduleAttemptFailure";

/// The number of pods that entered a queue, by the queue's name and the event that moved them.
pub type Arrivals = BTreeMap<[&'static str; 2], u64>;

/// The state of a pod in the scheduling queue.
#[derive(Debug)]
enum QueueState {
    Active,
    /// In back-off until this time.
    BackingOff(Instant),
    /// Unschedulable since this time.
    Unschedulable(Instant),
    /// Taken for an attempt that has no result yet.
    InFlight,
}

#[derive(Debug)]
struct Waiting {
    sort_key: SortKey,
    state: QueueState,
    attempts: u32,
    /// Whether scheduler extenders take part in scheduling the pod.
    uses_extenders: bool,
    /// The time of the pod's last failed attempt.
    failed: Option<Instant>,
}

#[derive(Debug, Default)]
pub struct Queue {
    /// Every pod that is in one of the queues or in flight.
    waiting: HashMap<ObjectName, Waiting>,
    back_off: BackOff,
    /// The active queue. Its sort key is the pod's priority, creation time and name.
    active: ActiveQueue,
    backing_off: BTreeSet<(Instant, ObjectName)>,
    unschedulable: BTreeSet<(Instant, ObjectName)>,
    active_count: usize,
    arrivals: Arrivals,
}

impl Queue {
    pub fn new(back_off: BackOff) -> Queue {
        Queue {
            back_off,
            ..Queue::default()
        }
    }

    /// Queues a new pod, or requeues one whose own fields have changed.
    pub fn add(
        &mut self,
        name: &ObjectName,
        priority: i32,
        created: Option<Timestamp>,
        uses_extenders: bool,
        now: Instant,
    ) {
        // A pod that was moved behind newer pods (`demote`) keeps its later time in the sort key.
        let queued_time = self.waiting.get(name).and_then(|waiting| {
            let (_priority, time, _name) = &waiting.sort_key;
            *time
        });
        let sort_key = (Reverse(priority), created.max(queued_time), name.clone());
        let (attempts, event) = match self.waiting.get(name) {
            Some(Waiting {
                state: QueueState::InFlight,
                ..
            }) => return,
            Some(waiting) => (waiting.attempts, "UnschedulablePodUpdate"),
            None => (0, "UnschedulablePodAdd"),
        };
        let failed = self.waiting.get(name).and_then(|waiting| waiting.failed);
        self.remove(name);
        // `InFlight` is only a placeholder, which `activate_or_back_off` replaces.
        self.waiting.insert(
            name.clone(),
            Waiting {
                sort_key,
                state: QueueState::InFlight,
                attempts,
                uses_extenders,
                failed,
            },
        );
        self.activate_or_back_off(name, event, now);
    }

    pub fn remove(&mut self, name: &ObjectName) {
        if self.waiting.contains_key(name) {
            self.remove_from_current_queue(name);
            self.waiting.remove(name);
        }
    }

    pub fn shrink(&mut self) {
        self.waiting.shrink_to_fit();
    }

    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// The lengths of the active, back-off and unschedulable queues.
    pub fn lengths(&self) -> [usize; 3] {
        [
            self.active_count,
            self.backing_off.len(),
            self.unschedulable.len(),
        ]
    }

    pub fn take_arrivals(&mut self) -> Arrivals {
        std::mem::take(&mut self.arrivals)
    }

    fn count_arrival(&mut self, queue: &'static str, event: &'static str) {
        *self.arrivals.entry([queue, event]).or_default() += 1;
    }

    /// Takes the next active pod. Pods that need extenders are skipped unless `with_extenders` is
    /// set. The caller reports the result with [`Queue::failed`], [`Queue::unschedulable`] or
    /// [`Queue::remove`].
    pub fn take(&mut self, with_extenders: bool) -> Option<ObjectName> {
        let name = self.active.take(with_extenders)?;
        self.active_count -= 1;
        let waiting = self.waiting.get_mut(&name)?;
        waiting.state = QueueState::InFlight;
        waiting.attempts += 1;
        Some(name)
    }

    /// Adds the duration of an attempt to the time that the pod's namespace has used. A very long
    /// attempt also pauses the namespace for a while.
    pub fn charge(&mut self, namespace: &str, took: Duration, now: Instant) {
        self.active.charge(namespace, took, now);
    }

    /// Moves a pod in flight behind newer pods: from now on it queues as if it had been created at
    /// `to`.
    pub fn demote(&mut self, name: &ObjectName, to: Timestamp) {
        if let Some(waiting) = self.waiting.get_mut(name)
            && matches!(waiting.state, QueueState::InFlight)
        {
            let (_priority, time, _name) = &mut waiting.sort_key;
            *time = Some(to);
        }
    }

    /// Requeues a pod whose attempt failed with an error, after its back-off.
    pub fn failed(&mut self, name: &ObjectName, now: Instant) {
        let Some(waiting) = self.waiting.get_mut(name) else {
            return;
        };
        waiting.failed = Some(now);
        self.remove_from_current_queue(name);
        self.activate_or_back_off(name, ATTEMPT_FAILURE, now);
    }

    /// Records that no node is feasible for the pod. It then waits for a change in the cluster.
    pub fn unschedulable(&mut self, name: &ObjectName, now: Instant) {
        self.remove_from_current_queue(name);
        let Some(waiting) = self.waiting.get_mut(name) else {
            return;
        };
        waiting.failed = Some(now);
        waiting.state = QueueState::Unschedulable(now);
        self.unschedulable.insert((now, name.clone()));
        self.count_arrival(UNSCHEDULABLE, ATTEMPT_FAILURE);
    }

    /// Requeues the pod if it is unschedulable, after a change that may help it.
    pub fn requeue(&mut self, name: &ObjectName, event: &'static str, now: Instant) {
        if self
            .waiting
            .get(name)
            .is_some_and(|waiting| matches!(waiting.state, QueueState::Unschedulable(_)))
        {
            self.remove_from_current_queue(name);
            self.activate_or_back_off(name, event, now);
        }
    }

    /// Requeues the pods whose back-off or unschedulable timeout has expired, and resumes paused
    /// namespaces.
    pub fn flush(&mut self, now: Instant) {
        self.active.resume(now);
        while let Some((until, name)) = self
            .backing_off
            .first()
            .cloned()
            .filter(|(until, _)| *until <= now)
        {
            self.backing_off.remove(&(until, name.clone()));
            self.activate(&name, "BackoffComplete");
        }
        while let Some((_, name)) = self
            .unschedulable
            .first()
            .cloned()
            .filter(|(since, _)| *since + UNSCHEDULABLE_TIMEOUT <= now)
        {
            self.remove_from_current_queue(&name);
            self.activate_or_back_off(&name, "UnschedulableTimeout", now);
        }
    }

    /// The next time at which [`Queue::flush`] has something to do.
    pub fn next_due(&self) -> Option<Instant> {
        let back_off = self.backing_off.first().map(|(until, _)| *until);
        let unschedulable = self
            .unschedulable
            .first()
            .map(|(since, _)| *since + UNSCHEDULABLE_TIMEOUT);
        [back_off, unschedulable, self.active.next_resume()]
            .into_iter()
            .flatten()
            .min()
    }

    fn activate_or_back_off(&mut self, name: &ObjectName, event: &'static str, now: Instant) {
        let Some(waiting) = self.waiting.get_mut(name) else {
            return;
        };
        let until = waiting
            .failed
            .map(|failed| failed + self.back_off.after(waiting.attempts));
        match until.filter(|until| *until > now) {
            Some(until) => {
                waiting.state = QueueState::BackingOff(until);
                self.backing_off.insert((until, name.clone()));
                self.count_arrival(BACKOFF, event);
            }
            None => self.activate(name, event),
        }
    }

    fn activate(&mut self, name: &ObjectName, event: &'static str) {
        if let Some(waiting) = self.waiting.get_mut(name) {
            waiting.state = QueueState::Active;
            self.active
                .insert(&waiting.sort_key, waiting.uses_extenders);
            self.active_count += 1;
            self.count_arrival(ACTIVE, event);
        }
    }

    fn remove_from_current_queue(&mut self, name: &ObjectName) {
        let Some(waiting) = self.waiting.get(name) else {
            return;
        };
        match &waiting.state {
            QueueState::Active => {
                self.active
                    .remove(&waiting.sort_key, waiting.uses_extenders);
                self.active_count -= 1;
            }
            QueueState::BackingOff(until) => {
                self.backing_off.remove(&(*until, name.clone()));
            }
            QueueState::Unschedulable(since) => {
                self.unschedulable.remove(&(*since, name.clone()));
            }
            QueueState::InFlight => {}
        }
    }
}

/// The wait after a failed attempt doubles from `first` to `last`.
#[derive(Clone, Copy, Debug)]
pub struct BackOff {
    pub first: Duration,
    pub last: Duration,
}

impl Default for BackOff {
    fn default() -> BackOff {
        BackOff {
            first: Duration::from_secs(1),
            last: Duration::from_secs(10),
        }
    }
}

impl BackOff {
    fn after(self, attempts: u32) -> Duration {
        caravel_host::Backoff::new(self.first, self.last).delay(attempts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(name: &str) -> ObjectName {
        ObjectName::new("ns", name)
    }

    fn second(second: i64) -> Option<Timestamp> {
        Timestamp::from_second(second).ok()
    }

    fn drain(queue: &mut Queue) -> String {
        std::iter::from_fn(|| queue.take(true))
            .map(|name| name.name)
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn pods_are_ordered_by_priority_then_age_then_name() {
        let mut queue = Queue::default();
        let now = Instant::now();
        for (pod, priority, created) in [("late", 0, 9), ("b", 0, 5), ("a", 0, 5), ("high", 7, 9)] {
            // The order also holds between pods with and without extenders.
            let uses_extenders = pod == "high";
            queue.add(&name(pod), priority, second(created), uses_extenders, now);
        }
        assert_eq!(drain(&mut queue), "high a b late");
    }

    #[test]
    fn back_off_doubles_to_ten_seconds() {
        let seconds: Vec<u64> = (1..7)
            .map(|attempts| BackOff::default().after(attempts).as_secs())
            .collect();
        assert_eq!(seconds, [1, 2, 4, 8, 10, 10]);
    }

    #[test]
    fn failed_pods_return_after_back_off_and_unschedulable_ones_after_a_change() {
        let mut queue = Queue::default();
        let now = Instant::now();
        let at = |seconds| now + Duration::from_secs(seconds);
        for pod in ["failed", "unfit"] {
            queue.add(&name(pod), 0, None, false, now);
        }
        assert_eq!(drain(&mut queue), "failed unfit");
        queue.failed(&name("failed"), now);
        queue.unschedulable(&name("unfit"), now);
        assert_eq!(drain(&mut queue), "");
        assert_eq!(queue.next_due(), Some(at(1)));
        queue.flush(at(1));
        assert_eq!(drain(&mut queue), "failed");
        queue.requeue(&name("unfit"), "NodeAdd", at(2));
        assert_eq!(drain(&mut queue), "unfit", "its back-off is over");
        queue.unschedulable(&name("unfit"), at(2));
        queue.requeue(&name("unfit"), "NodeAdd", at(2));
        assert_eq!(drain(&mut queue), "", "it backs off first");
        queue.flush(at(4));
        assert_eq!(drain(&mut queue), "unfit");
        queue.unschedulable(&name("unfit"), at(4));
        queue.flush(at(303));
        assert_eq!(drain(&mut queue), "");
        queue.flush(at(304));
        assert_eq!(drain(&mut queue), "unfit");
    }

    #[test]
    fn a_pod_in_flight_is_not_taken_twice() {
        let mut queue = Queue::default();
        let now = Instant::now();
        queue.add(&name("a"), 0, None, false, now);
        assert_eq!(drain(&mut queue), "a");
        queue.add(&name("a"), 0, None, false, now);
        assert_eq!(drain(&mut queue), "");
        queue.remove(&name("a"));
        assert!(queue.is_empty());
    }
}
