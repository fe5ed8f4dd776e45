//! The FIFO job queue of the *disk thread*, which performs the store's disk I/O.
//!
//! If no caller waits for a job's result (`Job::can_wait`), the job does not wake the thread from a
//! timed sleep. It runs when the sleep ends, because waking a thread costs more than most jobs do.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::{Job, Wait};

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    wakeup: Condvar,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    asleep: SleepState,
    /// When the thread began its current batch of jobs.
    busy_since: Option<Instant>,
    /// Whether the sender or the receiver has been dropped.
    closed: bool,
}

/// Whether the disk thread is sleeping, and until when.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum SleepState {
    #[default]
    Awake,
    ForAWhile,
    UntilWoken,
}

/// The sending half of the queue. Dropping it wakes the receiver.
pub(crate) struct Sender(Arc<Shared>);

/// The receiving half of the queue, which the disk thread holds.
pub(crate) struct Receiver(Arc<Shared>);

/// Creates the queue. It is unbounded, because a sender must not block an async worker. Its length
/// is limited indirectly, by the maximum number of Raft proposals in flight and by the capacity of
/// openraft's own channels.
pub(crate) fn queue() -> (Sender, Receiver) {
    let shared = Arc::new(Shared::default());
    (Sender(shared.clone()), Receiver(shared))
}

impl Sender {
    /// How long the thread's current batch of jobs has taken so far.
    pub fn busy_for(&self) -> Duration {
        let state = self.0.state.lock();
        let since = state.busy_since.filter(|_| !state.closed);
        since.map(|since| since.elapsed()).unwrap_or_default()
    }

    /// Queues a job. Returns false, and drops the job, if the receiver is gone.
    pub fn send(&self, job: Job) -> bool {
        let mut state = self.0.state.lock();
        if state.closed {
            return false;
        }
        let wake = match state.asleep {
            SleepState::Awake => false,
            SleepState::ForAWhile => !job.can_wait(),
            SleepState::UntilWoken => true,
        };
        if wake {
            state.asleep = SleepState::Awake;
        }
        state.jobs.push_back(job);
        drop(state);
        if wake {
            self.0.wakeup.notify_one();
        }
        true
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        self.0.state.lock().closed = true;
        self.0.wakeup.notify_one();
    }
}

impl Receiver {
    /// Takes up to `limit` jobs, as soon as there are any or `wait` has elapsed. Returns `None` once the queue is empty
    /// and closed.
    pub fn take(&self, wait: &Wait, limit: usize) -> Option<Vec<Job>> {
        let mut state = self.0.state.lock();
        state.busy_since = None;
        if state.jobs.is_empty() && !state.closed {
            match wait {
                Wait::ForJob => {
                    state.asleep = SleepState::UntilWoken;
                    self.0
                        .wakeup
                        .wait_while(&mut state, |state| state.jobs.is_empty() && !state.closed);
                }
                // Jobs that can wait arrive without a notification, and must not end the sleep. So
                // this tests the sleep state, and not whether the queue is empty.
                Wait::AtMost(time) if !time.is_zero() => {
                    state.asleep = SleepState::ForAWhile;
                    self.0.wakeup.wait_while_for(
                        &mut state,
                        |state| state.asleep == SleepState::ForAWhile && !state.closed,
                        *time,
                    );
                }
                Wait::AtMost(_) => {}
            }
            state.asleep = SleepState::Awake;
        }
        if state.jobs.is_empty() && state.closed {
            return None;
        }
        state.busy_since = Some(Instant::now());
        let count = state.jobs.len().min(limit);
        Some(state.jobs.drain(..count).collect())
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.closed = true;
        // Dropping the jobs closes their reply channels, so no caller waits for ever.
        let left = std::mem::take(&mut state.jobs);
        drop(state);
        drop(left);
    }
}

#[cfg(test)]
mod tests {

    use tokio::sync::oneshot;

    use super::*;
    use crate::raft::LogId;

    /// Returns a job that can wait.
    fn lazy(index: u64) -> Job {
        let leader_id = crate::raft::Vote::new(1, 1).leader_id;
        Job::Committed(LogId { leader_id, index })
    }

    fn urgent() -> Job {
        Job::Shutdown {
            reply: oneshot::channel().0,
        }
    }

    #[test]
    fn jobs_are_taken_in_order_and_up_to_the_limit() {
        let (sender, receiver) = queue();
        for job in [lazy(1), lazy(2), urgent()] {
            assert!(sender.send(job));
        }
        let some = receiver.take(&Wait::ForJob, 2).unwrap();
        assert!(matches!(&some[..], [Job::Committed(a), Job::Committed(b)] if a.index < b.index));
        drop(sender);
        let rest = receiver.take(&Wait::ForJob, 2).unwrap();
        assert!(matches!(&rest[..], [Job::Shutdown { .. }]));
        assert!(receiver.take(&Wait::ForJob, 2).is_none());
    }

    #[test]
    fn a_job_that_can_wait_wakes_only_an_untimed_sleep() {
        let hour = Duration::from_secs(3600);
        // Each case has the kind of sleep, the jobs that arrive during it, and how many jobs the
        // thread finds when it wakes.
        for (wait, jobs, taken) in [
            (Wait::ForJob, vec![lazy(1)], 1),
            (Wait::AtMost(hour), vec![lazy(1), urgent()], 2),
        ] {
            let (sender, receiver) = queue();
            let thread =
                caravel_host::spawn_thread("test", move || receiver.take(&wait, 9).unwrap().len());
            while sender.0.state.lock().asleep == SleepState::Awake {
                std::thread::yield_now();
            }
            for job in jobs {
                sender.send(job);
            }
            assert_eq!(thread.unwrap().join().unwrap(), taken);
        }
    }

    #[test]
    fn a_timed_sleep_returns_the_jobs_that_arrived_meanwhile() {
        let (sender, receiver) = queue();
        let begun = Instant::now();
        let thread = caravel_host::spawn_thread("test", move || {
            let wait = Wait::AtMost(Duration::from_millis(50));
            receiver.take(&wait, 9).unwrap().len()
        });
        while sender.0.state.lock().asleep == SleepState::Awake && begun.elapsed().as_secs() < 10 {
            std::thread::yield_now();
        }
        sender.send(lazy(1));
        assert_eq!(thread.unwrap().join().unwrap(), 1);
        assert!(!sender.send(lazy(2)), "the receiver was dropped");
    }
}
