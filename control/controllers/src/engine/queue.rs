//! A controller's work queue. A key is the namespace and name of an object. Keys are deduplicated,
//! never reconciled concurrently, and retried with exponential back-off.
//!
//! - A key is *waiting* from when it is added until a worker takes it.
//! - It is then *busy* until [`Queue::done`]. Once it has been busy for one second, it also counts
//!   as *stalled*.
//! - A busy key that is added again is *dirty*, and waits again as soon as it is done.
//! - A *delayed* key is added at a later time, for a retry or because its reconcile asked to be
//!   requeued.
//!
//! ```text
//! add(a), add(a)     a is waiting, once
//! take() -> a        a is busy
//! add(a)             a is busy and dirty; take() does not return it
//! done(a, success)   a is waiting again
//! take() -> a
//! done(a, failure)   a is delayed by 5 ms, and by 10 ms if that retry fails too
//! ```
//!
//! The queue reads no clock: the caller passes the time. The queue follows client-go's
//! rate-limiting work queue, with a lower maximum delay. Its size is bounded by the number of
//! objects. Namespaces are served round-robin, so a backlog in one does not delay the others.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::time::Duration;

use caravel_api::ObjectName;
use caravel_exporter::QueueMetric;
use caravel_host::Backoff;
use tokio::time::Instant;

const FIRST_DELAY: Duration = Duration::from_millis(5);
const LONGEST_DELAY: Duration = Duration::from_secs(60);
/// A key that is busy for this long is stalled, typically on a slow admission webhook.
const STALLED_AFTER: Duration = Duration::from_secs(1);
/// Each stalled key allows one more worker, up to this many.
const MAX_STALLED: usize = 512;

#[derive(Debug, Default)]
pub struct Queue {
    /// The waiting keys of each namespace, oldest first. No list is empty.
    by_namespace: BTreeMap<String, VecDeque<ObjectName>>,
    /// The namespaces in `by_namespace`, in the order in which they will be served.
    round_robin: VecDeque<String>,
    /// All keys in `by_namespace`, for deduplication.
    waiting: BTreeSet<ObjectName>,
    busy: BTreeSet<ObjectName>,
    /// When each busy key that is not stalled yet was first seen by [`Queue::mark_stalled`].
    first_seen_busy: BTreeMap<ObjectName, Instant>,
    stalled: BTreeSet<ObjectName>,
    /// The busy keys that were added again since they were taken.
    dirty: BTreeSet<ObjectName>,
    /// When each delayed key is due.
    due_by_key: BTreeMap<ObjectName, Instant>,
    /// The entries of `due_by_key`, ordered by time.
    due_by_time: BTreeSet<(Instant, ObjectName)>,
    /// The number of consecutive failures of each key, which determines its back-off.
    failures: BTreeMap<ObjectName, u32>,
    /// The number of calls to `add` since the metrics were last published.
    adds: u64,
    /// The number of failures since the metrics were last published.
    retries: u64,
    /// The time that the caller passed most recently. Only the metrics use it.
    now: Option<Instant>,
    /// When each key began to wait, or became busy. Only the metrics use it.
    waiting_or_busy_since: BTreeMap<ObjectName, Instant>,
    /// How long the most recently taken key had waited.
    last_wait: Duration,
}

impl Queue {
    pub fn add(&mut self, key: ObjectName) {
        self.adds += 1;
        if self.busy.contains(&key) {
            self.dirty.insert(key);
        } else if self.waiting.insert(key.clone()) {
            let keys = self.by_namespace.entry(key.namespace.clone()).or_default();
            if keys.is_empty() {
                self.round_robin.push_back(key.namespace.clone());
            }
            if let Some(now) = self.now {
                self.waiting_or_busy_since.insert(key.clone(), now);
            }
            keys.push_back(key);
        }
    }

    /// Takes the next key, which is then busy until [`Queue::done`].
    ///
    /// Once `workers` keys are busy, *spare* workers serve the namespaces that have no busy key, so
    /// that one namespace's slow keys do not hold up another. There are `workers` spare workers,
    /// plus one for each stalled key. A controller with one worker must run serially, and has none.
    pub fn take(&mut self, workers: usize) -> Option<ObjectName> {
        self.take_if(workers, |_| true)
    }

    /// As [`Queue::take`], but returns `None` unless `accepts` holds for the next key's namespace.
    pub fn take_if(
        &mut self,
        workers: usize,
        accepts: impl FnOnce(&str) -> bool,
    ) -> Option<ObjectName> {
        let position = self.next_namespace_position(workers)?;
        if !accepts(self.round_robin.get(position)?) {
            return None;
        }
        let namespace = self.round_robin.remove(position)?;
        let keys = self.by_namespace.get_mut(&namespace)?;
        let key = keys.pop_front()?;
        if keys.is_empty() {
            self.by_namespace.remove(&namespace);
        } else {
            self.round_robin.push_back(namespace);
        }
        self.waiting.remove(&key);
        self.busy.insert(key.clone());
        if let Some(now) = self.now
            && let Some(since) = self.waiting_or_busy_since.get_mut(&key)
        {
            // The key's waiting time ends here, and its busy time starts.
            self.last_wait = now - *since;
            *since = now;
        }
        Some(key)
    }

    /// Returns the position in `round_robin` of the namespace that a free worker would serve.
    fn next_namespace_position(&self, workers: usize) -> Option<usize> {
        if self.busy.len() < workers {
            return Some(0);
        }
        let spare_workers = if workers > 1 {
            workers + self.stalled.len().min(MAX_STALLED)
        } else {
            0
        };
        if self.busy.len() >= workers + spare_workers {
            return None;
        }
        self.round_robin
            .iter()
            .position(|namespace| !self.is_occupied(namespace))
    }

    /// Whether the namespace has a busy key.
    ///
    /// A stalled cluster-scoped key does not count. Such keys all share the empty namespace, so one
    /// tenant's stalled key would otherwise keep all the others from getting a spare worker.
    fn is_occupied(&self, namespace: &str) -> bool {
        self.busy.iter().any(|key| {
            let is_exempt = key.namespace.is_empty() && self.stalled.contains(key);
            !is_exempt && key.namespace == namespace
        })
    }

    /// How long the most recently taken key had waited.
    pub fn last_wait(&self) -> Duration {
        self.last_wait
    }

    /// Finishes a busy key. A failure is retried with back-off. `again` is the time at which the
    /// reconcile asked to be requeued.
    pub fn done(&mut self, key: &ObjectName, success: bool, again: Option<Instant>, now: Instant) {
        self.now = Some(now);
        self.waiting_or_busy_since.remove(key);
        self.busy.remove(key);
        self.first_seen_busy.remove(key);
        self.stalled.remove(key);
        if success {
            self.failures.remove(key);
            if let Some(at) = again {
                self.later(key, at);
            }
        } else {
            let failures = self.failures.entry(key.clone()).or_default();
            let delay = Backoff::new(FIRST_DELAY, LONGEST_DELAY).delay(*failures + 1);
            // If the key is still delayed, this attempt was caused by an event and not by the
            // retry timer. Such a failure is not counted, because a burst of events would then
            // raise the back-off to its maximum within milliseconds.
            if !self.due_by_key.contains_key(key) {
                *failures += 1;
            }
            self.retries += 1;
            self.later(key, now + delay);
            // The requested requeue time also applies after a failure. That time is ignored if it
            // has already passed, because an immediate retry would defeat the back-off.
            if let Some(at) = again.filter(|at| *at > now) {
                self.later(key, at);
            }
        }
        if self.dirty.remove(key) {
            self.add(key.clone());
        }
    }

    /// Resets the key's back-off.
    pub fn forget(&mut self, key: &ObjectName) {
        self.failures.remove(key);
    }

    /// Delays the key until `at`, unless it is already due sooner.
    pub fn later(&mut self, key: &ObjectName, at: Instant) {
        if let Some(before) = self.due_by_key.get(key) {
            if *before <= at {
                return;
            }
            self.due_by_time.remove(&(*before, key.clone()));
        }
        self.due_by_key.insert(key.clone(), at);
        self.due_by_time.insert((at, key.clone()));
    }

    /// Marks the keys that have been busy for too long as stalled. If keys are waiting for a
    /// worker, returns when to call this again.
    pub fn mark_stalled(&mut self, now: Instant) -> Option<Instant> {
        // `take` is not given the time, so a key's time starts when this method first sees it busy.
        for key in self.busy.difference(&self.stalled) {
            if !self.first_seen_busy.contains_key(key) {
                self.first_seen_busy.insert(key.clone(), now);
            }
        }
        let stalled = self
            .first_seen_busy
            .extract_if(.., |_, since| *since + STALLED_AFTER <= now);
        let stalled_count_before = self.stalled.len();
        self.stalled.extend(stalled.map(|(key, _)| key));
        let next = if self.stalled.len() > stalled_count_before {
            // A newly stalled key allows one more worker, which can take a key at once.
            Some(now)
        } else {
            // Otherwise nothing changes until the oldest busy key stalls.
            self.first_seen_busy
                .values()
                .min()
                .map(|since| *since + STALLED_AFTER)
        };
        if self.waiting.is_empty() { None } else { next }
    }

    /// Adds every delayed key that is due.
    pub fn wake(&mut self, now: Instant) {
        self.now = Some(now);
        while self.due_by_time.first().is_some_and(|(at, _)| *at <= now)
            && let Some((_, key)) = self.due_by_time.pop_first()
        {
            self.due_by_key.remove(&key);
            self.add(key);
        }
    }

    /// Adds every delayed key, whether or not it is due.
    pub fn wake_all(&mut self, now: Instant) {
        self.now = Some(now);
        self.due_by_key.clear();
        for (_, key) in mem::take(&mut self.due_by_time) {
            self.add(key);
        }
    }

    /// Publishes the queue's depth, its counts of adds and retries, and the ages of the busy keys.
    pub fn publish_metrics(&mut self, metric: &QueueMetric) {
        let (adds, retries) = (mem::take(&mut self.adds), mem::take(&mut self.retries));
        metric.record_activity(self.waiting.len(), adds, retries);
        let ages = self
            .busy
            .iter()
            .filter_map(|key| Some(self.now? - *self.waiting_or_busy_since.get(key)?));
        metric.in_progress(&Vec::from_iter(ages));
    }

    pub fn next_due(&self) -> Option<Instant> {
        self.due_by_time.first().map(|(at, _)| *at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// More workers than any test keeps busy.
    const MANY_WORKERS: usize = 9;
    const SUCCEEDED: bool = true;
    const FAILED: bool = false;

    fn key(name: &str) -> ObjectName {
        ObjectName::cluster(name)
    }

    #[test]
    fn a_failed_key_is_due_at_its_requeue_time_if_that_is_before_the_retry() {
        let now = Instant::now();
        let half = FIRST_DELAY / 2;
        // Columns: the delay that the reconcile requested, and the delay after which the key is
        // due.
        for (timer, due) in [
            (half, half),
            (LONGEST_DELAY, FIRST_DELAY),
            (Duration::ZERO, FIRST_DELAY),
        ] {
            let mut queue = Queue::default();
            queue.done(&key("a"), FAILED, Some(now + timer), now);
            assert_eq!(queue.next_due(), Some(now + due));
        }
    }

    #[test]
    fn a_key_that_is_added_while_busy_is_taken_again_only_after_it_is_done() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        queue.add(key("a"));
        queue.add(key("a"));
        queue.add(key("b"));
        assert_eq!(queue.take(MANY_WORKERS), Some(key("a")));
        queue.add(key("a"));
        assert_eq!(queue.take(MANY_WORKERS), Some(key("b")));
        assert_eq!(queue.take(MANY_WORKERS), None, "a is busy");
        queue.done(&key("a"), SUCCEEDED, None, now);
        assert_eq!(
            queue.take(MANY_WORKERS),
            Some(key("a")),
            "a was added while busy"
        );
        queue.done(
            &key("a"),
            SUCCEEDED,
            Some(now + Duration::from_secs(9)),
            now,
        );
        assert_eq!(queue.take(MANY_WORKERS), None);
        queue.wake(now + Duration::from_secs(9));
        assert_eq!(queue.take(MANY_WORKERS), Some(key("a")));
    }

    #[test]
    fn all_delayed_keys_can_be_added_at_once() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        for (name, seconds) in [("a", 9), ("b", 9_000_000)] {
            queue.add(key(name));
            queue.take(MANY_WORKERS);
            let again = now + Duration::from_secs(seconds);
            queue.done(&key(name), SUCCEEDED, Some(again), now);
        }
        queue.wake_all(now);
        let waited = Duration::from_secs(1);
        queue.wake(now + waited);
        let taken = [queue.take(MANY_WORKERS), queue.take(MANY_WORKERS)];
        assert_eq!(taken, [Some(key("a")), Some(key("b"))]);
        assert_eq!(queue.last_wait(), waited);
        assert_eq!(queue.next_due(), None);
    }

    #[test]
    fn failures_wait_longer_each_time_up_to_a_limit() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        let mut delays = Vec::new();
        for _ in 0..20 {
            queue.add(key("a"));
            queue.take(MANY_WORKERS);
            queue.done(&key("a"), FAILED, None, now);
            let due = queue.next_due().unwrap();
            delays.push((due - now).as_millis());
            queue.wake(due);
            queue.take(MANY_WORKERS);
            queue.busy.clear();
        }
        assert_eq!(delays[..4], [5, 10, 20, 40]);
        assert_eq!(*delays.last().unwrap(), 60_000);
    }

    #[test]
    fn a_burst_of_events_does_not_lengthen_the_back_off() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        for _ in 0..20 {
            queue.add(key("a"));
            queue.take(MANY_WORKERS);
            queue.done(&key("a"), FAILED, None, now);
        }
        let retry = queue.next_due().unwrap();
        queue.wake(retry);
        queue.take(MANY_WORKERS);
        queue.done(&key("a"), FAILED, None, retry);
        // The 20 failures counted as one, so this is the second, and the delay doubles only once.
        assert_eq!(queue.next_due(), Some(retry + 2 * FIRST_DELAY));
    }

    #[test]
    fn stalled_namespaces_do_not_hold_up_another() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        for namespace in ["a", "b", "c", "d", "quiet"] {
            queue.add(ObjectName::new(namespace, "0"));
        }
        // Two regular and two spare workers take the first four keys.
        assert_eq!(std::iter::from_fn(|| queue.take(2)).count(), 4);
        let due = queue.mark_stalled(now).unwrap();
        assert_eq!(queue.take(2), None);
        // At `due` the four keys stall, and each allows one more worker.
        assert_eq!(queue.mark_stalled(due), Some(due));
        assert_eq!(queue.take(2), Some(ObjectName::new("quiet", "0")));
    }

    #[test]
    fn a_backlog_in_one_namespace_does_not_delay_another() {
        let mut queue = Queue::default();
        for number in 0..100 {
            queue.add(ObjectName::new("busy", number.to_string()));
        }
        let take = |queue: &mut Queue, workers| queue.take(workers).map(|key| key.to_string());
        assert_eq!(take(&mut queue, 2).as_deref(), Some("busy/0"));
        queue.add(ObjectName::new("quiet", "0"));
        assert_eq!(take(&mut queue, 1), None, "one worker has no spare");
        assert_eq!(take(&mut queue, 2).as_deref(), Some("busy/1"));
        queue.add(ObjectName::new("quiet", "1"));
        assert_eq!(
            take(&mut queue, 2).as_deref(),
            Some("quiet/0"),
            "a spare worker takes it"
        );
        assert_eq!(take(&mut queue, 2), None);
        let rest: Vec<_> = (0..3)
            .filter_map(|_| take(&mut queue, MANY_WORKERS))
            .collect();
        assert_eq!(rest, ["busy/2", "quiet/1", "busy/3"]);
    }

    #[test]
    fn waiting_and_working_times_are_measured() {
        let registry = caravel_exporter::Registry::new();
        let metrics = caravel_exporter::QueueMetrics::default();
        metrics.register(&registry).unwrap();
        let metric = metrics.of("q");
        let start = Instant::now();
        let mut queue = Queue::default();
        queue.wake(start);
        queue.add(ObjectName::cluster("a"));
        queue.add(ObjectName::cluster("b"));
        for waited in [2, 5].map(Duration::from_secs) {
            queue.wake(start + waited);
            queue.take(2).unwrap();
            assert_eq!(queue.last_wait(), waited);
        }
        queue.wake(start + Duration::from_secs(6));
        queue.publish_metrics(&metric);
        // At 6 s, `a` has been busy for 4 s and `b` for 1 s. The metrics are the sum and the
        // maximum.
        let text = String::from_utf8(registry.text().unwrap()).unwrap();
        assert!(
            text.contains("unfinished_work_seconds{name=\"q\"} 5\n"),
            "{text}"
        );
        assert!(
            text.contains("running_processor_seconds{name=\"q\"} 4\n"),
            "{text}"
        );
    }
}
