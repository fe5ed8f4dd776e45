//! The scheduling queue: active pods by priority, their namespace's share and age, failed pods in back-off, and
//! unschedulable pods until the cluster changes. Pure: the caller passes the time.
//!
//! Upstream: `pkg/scheduler/backend/queue`. Back-off doubles from 1 s to 10 s, and unschedulable
//! pods are retried after 5 minutes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use caravel_api::ObjectName;
use jiff::Timestamp;
use tokio::time::Instant;

use crate::engine::ready::{Ready, Turn};

const HOPELESS_AT_MOST: Duration = Duration::from_secs(300);

/// The queues' names in metrics.
pub const ACTIVE: &str = "active";
pub const BACKOFF: &str = "backoff";
pub const UNSCHEDULABLE: &str = "unschedulable";
/// The event with which a pod returns from an attempt.
pub const ATTEMPT_FAILURE: &str = "ScheduleAttemptFailure";

/// The number of pods by the queue that they entered and the event that moved them.
pub type Arrivals = BTreeMap<[&'static str; 2], u64>;

/// The state of a pod in the scheduling queue.
#[derive(Debug)]
enum QueueState {
    Ready,
    /// Until then.
    BackingOff(Instant),
    /// Since then.
    Hopeless(Instant),
    /// Taken, not yet answered for.
    Taken,
}

#[derive(Debug)]
struct Waiting {
    turn: Turn,
    standing: QueueState,
    attempts: u32,
    /// Do extenders take part in its scheduling?
    extended: bool,
    /// When it was last tried and failed.
    failed: Option<Instant>,
}

#[derive(Debug, Default)]
pub struct Queue {
    waiting: HashMap<ObjectName, Waiting>,
    back_off: BackOff,
    ready: Ready,
    backing_off: BTreeSet<(Instant, ObjectName)>,
    hopeless: BTreeSet<(Instant, ObjectName)>,
    ready_count: usize,
    arrivals: Arrivals,
}

impl Queue {
    pub fn new(back_off: BackOff) -> Queue {
        Queue {
            back_off,
            ..Queue::default()
        }
    }

    /// A pod appeared, or changed in a way that may help it.
    pub fn add(
        &mut self,
        name: &ObjectName,
        priority: i32,
        created: Option<Timestamp>,
        extended: bool,
        now: Instant,
    ) {
        let age = created.max(self.waiting.get(name).and_then(|waiting| waiting.turn.1));
        let turn = (Reverse(priority), age, name.clone());
        let (attempts, event) = match self.waiting.get(name) {
            Some(Waiting {
                standing: QueueState::Taken,
                ..
            }) => return,
            Some(waiting) => (waiting.attempts, "UnschedulablePodUpdate"),
            None => (0, "UnschedulablePodAdd"),
        };
        let failed = self.waiting.get(name).and_then(|waiting| waiting.failed);
        self.remove(name);
        self.waiting.insert(
            name.clone(),
            Waiting {
                turn,
                standing: QueueState::Taken,
                attempts,
                extended,
                failed,
            },
        );
        self.ready_or_back_off(name, event, now);
    }

    pub fn remove(&mut self, name: &ObjectName) {
        if self.waiting.contains_key(name) {
            self.leave(name);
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

    /// Of the active, back-off and unschedulable queues.
    pub fn lengths(&self) -> [usize; 3] {
        [
            self.ready_count,
            self.backing_off.len(),
            self.hopeless.len(),
        ]
    }

    pub fn take_arrivals(&mut self) -> Arrivals {
        std::mem::take(&mut self.arrivals)
    }

    fn count(&mut self, queue: &'static str, event: &'static str) {
        *self.arrivals.entry([queue, event]).or_default() += 1;
    }

    /// The next pod. It is answered for by [`Queue::failed`], [`Queue::hopeless`] or [`Queue::remove`].
    pub fn take(&mut self, extended_too: bool) -> Option<ObjectName> {
        let name = self.ready.take(extended_too)?;
        self.ready_count -= 1;
        let waiting = self.waiting.get_mut(&name)?;
        waiting.standing = QueueState::Taken;
        waiting.attempts += 1;
        Some(name)
    }

    /// An attempt of a pod in `namespace` has ended.
    pub fn charge(&mut self, namespace: &str, took: Duration, now: Instant) {
        self.ready.charge(namespace, took, now);
    }

    /// From now on, the pod that was taken queues as if it had been created at this time.
    pub fn demote(&mut self, name: &ObjectName, to: Timestamp) {
        if let Some(waiting) = self.waiting.get_mut(name)
            && matches!(waiting.standing, QueueState::Taken)
        {
            waiting.turn.1 = Some(to);
        }
    }

    /// What was tried failed by itself: try again after a while.
    pub fn failed(&mut self, name: &ObjectName, now: Instant) {
        let Some(waiting) = self.waiting.get_mut(name) else {
            return;
        };
        waiting.failed = Some(now);
        self.leave(name);
        self.ready_or_back_off(name, ATTEMPT_FAILURE, now);
    }

    /// There is no node for it: wait for a change.
    pub fn hopeless(&mut self, name: &ObjectName, now: Instant) {
        self.leave(name);
        let Some(waiting) = self.waiting.get_mut(name) else {
            return;
        };
        waiting.failed = Some(now);
        waiting.standing = QueueState::Hopeless(now);
        self.hopeless.insert((now, name.clone()));
        self.count(UNSCHEDULABLE, ATTEMPT_FAILURE);
    }

    /// Something changed that may help this pod, if it is hopeless.
    pub fn wake(&mut self, name: &ObjectName, event: &'static str, now: Instant) {
        if self
            .waiting
            .get(name)
            .is_some_and(|waiting| matches!(waiting.standing, QueueState::Hopeless(_)))
        {
            self.leave(name);
            self.ready_or_back_off(name, event, now);
        }
    }

    /// Lets those go whose time has come.
    pub fn flush(&mut self, now: Instant) {
        self.ready.resume(now);
        while let Some((until, name)) = self
            .backing_off
            .first()
            .cloned()
            .filter(|(until, _)| *until <= now)
        {
            self.backing_off.remove(&(until, name.clone()));
            self.make_ready(&name, "BackoffComplete");
        }
        while let Some((_, name)) = self
            .hopeless
            .first()
            .cloned()
            .filter(|(since, _)| *since + HOPELESS_AT_MOST <= now)
        {
            self.leave(&name);
            self.ready_or_back_off(&name, "UnschedulableTimeout", now);
        }
    }

    /// When [`Queue::flush`] will next find something.
    pub fn next_due(&self) -> Option<Instant> {
        let back_off = self.backing_off.first().map(|(until, _)| *until);
        let hopeless = self
            .hopeless
            .first()
            .map(|(since, _)| *since + HOPELESS_AT_MOST);
        [back_off, hopeless, self.ready.next_resume()]
            .into_iter()
            .flatten()
            .min()
    }

    fn ready_or_back_off(&mut self, name: &ObjectName, event: &'static str, now: Instant) {
        let Some(waiting) = self.waiting.get_mut(name) else {
            return;
        };
        let until = waiting
            .failed
            .map(|failed| failed + self.back_off.after(waiting.attempts));
        match until.filter(|until| *until > now) {
            Some(until) => {
                waiting.standing = QueueState::BackingOff(until);
                self.backing_off.insert((until, name.clone()));
                self.count(BACKOFF, event);
            }
            None => self.make_ready(name, event),
        }
    }

    fn make_ready(&mut self, name: &ObjectName, event: &'static str) {
        if let Some(waiting) = self.waiting.get_mut(name) {
            waiting.standing = QueueState::Ready;
            self.ready.insert(&waiting.turn, waiting.extended);
            self.ready_count += 1;
            self.count(ACTIVE, event);
        }
    }

    fn leave(&mut self, name: &ObjectName) {
        let Some(waiting) = self.waiting.get(name) else {
            return;
        };
        match &waiting.standing {
            QueueState::Ready => {
                self.ready.remove(&waiting.turn, waiting.extended);
                self.ready_count -= 1;
            }
            QueueState::BackingOff(until) => {
                self.backing_off.remove(&(*until, name.clone()));
            }
            QueueState::Hopeless(since) => {
                self.hopeless.remove(&(*since, name.clone()));
            }
            QueueState::Taken => {}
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
    fn priority_then_age_then_name() {
        let mut queue = Queue::default();
        let now = Instant::now();
        for (pod, priority, created) in [("late", 0, 9), ("b", 0, 5), ("a", 0, 5), ("high", 7, 9)] {
            queue.add(&name(pod), priority, second(created), priority > 0, now);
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
    fn the_failed_come_back_by_time_and_the_hopeless_by_change() {
        let mut queue = Queue::default();
        let now = Instant::now();
        let at = |seconds| now + Duration::from_secs(seconds);
        for pod in ["failed", "hopeless"] {
            queue.add(&name(pod), 0, None, false, now);
        }
        assert_eq!(drain(&mut queue), "failed hopeless");
        queue.failed(&name("failed"), now);
        queue.hopeless(&name("hopeless"), now);
        assert_eq!(drain(&mut queue), "");
        assert_eq!(queue.next_due(), Some(at(1)));
        queue.flush(at(1));
        assert_eq!(drain(&mut queue), "failed");
        queue.wake(&name("hopeless"), "NodeAdd", at(2));
        assert_eq!(drain(&mut queue), "hopeless", "its back-off is over");
        queue.hopeless(&name("hopeless"), at(2));
        queue.wake(&name("hopeless"), "NodeAdd", at(2));
        assert_eq!(drain(&mut queue), "", "it backs off first");
        queue.flush(at(4));
        assert_eq!(drain(&mut queue), "hopeless");
        queue.hopeless(&name("hopeless"), at(4));
        queue.flush(at(303));
        assert_eq!(drain(&mut queue), "");
        queue.flush(at(304));
        assert_eq!(drain(&mut queue), "hopeless");
    }

    #[test]
    fn a_pod_in_hand_is_not_given_twice() {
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
