//! Records the failures and progress of one *component*, a supervised loop of a daemon.
//!
//! A *round* is one unit of the component's work with a deadline: a poll of its future, or the
//! lifetime of a [`busy`] guard. The component is *stalled* while a round is overdue. A stall is
//! detected when the status is read, so the detection needs no watchdog task.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::failure::Failure;
use crate::status::{State, Status};

/// The default deadline of a round, which is the threshold of the kubelet's PLEG health check.
const ROUND_LIMIT: Duration = Duration::from_secs(180);
/// A component that has run for this long is no longer failing.
const STABLE_AFTER: Duration = Duration::from_secs(60);
const CRASH_LOOP_MIN_FAILURES: u32 = 3;

tokio::task_local! {
    static CURRENT: Arc<Monitor>;
}

#[derive(Debug, Default)]
pub(crate) struct Monitor {
    pub name: &'static str,
    /// The daemon stops if this component exits.
    pub is_essential: bool,
    /// The component does not affect the node's readiness.
    pub is_auxiliary: bool,
    /// The component may block its thread, so its polls are not timed as rounds.
    pub may_block: bool,
    record: Mutex<Record>,
    #[cfg(any(test, feature = "test-hooks"))]
    pub injected_panic: tokio::sync::Notify,
}

#[derive(Debug, Default)]
struct Record {
    state: State,
    /// When the current run began. `None` from a failure until the next `set_state`.
    started: Option<Instant>,
    restarts: u64,
    panics: u64,
    /// The panics of the tasks that the component has spawned.
    task_panics: u64,
    failures_in_a_row: u32,
    last_failure: Option<String>,
    /// The deadline of each round in progress.
    deadlines: Vec<Instant>,
}

impl Record {
    fn recent_failures(&self) -> u32 {
        let is_stable = self.started.is_some_and(|at| at.elapsed() >= STABLE_AFTER);
        if is_stable { 0 } else { self.failures_in_a_row }
    }
}

impl Monitor {
    pub fn new(name: &'static str) -> Self {
        Self {
            name,
            ..Self::default()
        }
    }

    pub fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Arc::clone).ok()
    }

    /// Attributes the rounds that `work` begins to this component.
    pub fn scope<F: Future>(self: Arc<Self>, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    /// As `scope`, and also times each poll as a round, which detects a deadlock or an endless
    /// loop.
    pub async fn observe<T>(self: Arc<Self>, work: impl Future<Output = T>) -> T {
        let mut work = pin!(CURRENT.scope(self.clone(), work));
        poll_fn(|context| {
            let _round = if self.may_block {
                None
            } else {
                Some(self.clone().begin_round(ROUND_LIMIT))
            };
            work.as_mut().poll(context)
        })
        .await
    }

    fn begin_round(self: Arc<Self>, limit: Duration) -> Busy {
        let deadline = Instant::now() + limit;
        self.record.lock().deadlines.push(deadline);
        Busy {
            round: Some(Round {
                monitor: self,
                deadline,
            }),
        }
    }

    pub fn set_state(&self, state: State) {
        let mut record = self.record.lock();
        record.state = state;
        if record.started.is_none() {
            record.started = Some(Instant::now());
        }
    }

    /// Returns the number of failures in a row, this one included.
    pub fn record_failure(&self, failure: &Failure) -> u32 {
        let mut record = self.record.lock();
        record.failures_in_a_row = record.recent_failures().saturating_add(1);
        record.started = None;
        record.state = State::Restarting;
        record.restarts += 1;
        record.panics += u64::from(failure.is_panic());
        record.last_failure = Some(failure.summary());
        record.failures_in_a_row
    }

    pub fn record_task_panic(&self, failure: &Failure) {
        let summary = failure.summary();
        tracing::error!("a task of the component {} {summary}", self.name);
        let mut record = self.record.lock();
        record.task_panics += 1;
        record.last_failure = Some(summary);
    }

    pub fn status(&self) -> Status {
        let record = self.record.lock();
        let now = Instant::now();
        let is_stalled = record.deadlines.iter().any(|deadline| *deadline <= now);
        Status {
            name: self.name.to_owned(),
            state: if is_stalled {
                State::Stalled
            } else {
                record.state
            },
            essential: self.is_essential,
            auxiliary: self.is_auxiliary,
            restarts: record.restarts,
            panics: record.panics,
            task_panics: record.task_panics,
            crash_looping: record.recent_failures() >= CRASH_LOOP_MIN_FAILURES,
            last_failure: record.last_failure.clone(),
        }
    }
}

/// Attributes the polls and rounds of `work` to the calling component, even if `work` runs in
/// another task or thread.
pub fn monitored<F: Future>(work: F) -> impl Future<Output = F::Output> + use<F> {
    let (monitor, work) = (Monitor::current(), Box::pin(work));
    async move {
        match monitor {
            Some(monitor) => monitor.observe(work).await,
            None => work.await,
        }
    }
}

/// A guard for one round of a component's work. It may be moved to the task that does the work.
#[must_use = "the round ends when this is dropped"]
pub struct Busy {
    /// `None` outside a component.
    round: Option<Round>,
}

struct Round {
    monitor: Arc<Monitor>,
    deadline: Instant,
}

/// Begins a round of the calling component. The component counts as stalled if the round lasts
/// three minutes. Outside a component, this function does nothing.
pub fn busy() -> Busy {
    busy_for(ROUND_LIMIT)
}

/// As [`busy`], with another limit.
pub fn busy_for(limit: Duration) -> Busy {
    match Monitor::current() {
        Some(monitor) => monitor.begin_round(limit),
        None => Busy { round: None },
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        if let Some(round) = &self.round {
            let deadlines = &mut round.monitor.record.lock().deadlines;
            if let Some(index) = deadlines
                .iter()
                .rposition(|deadline| *deadline == round.deadline)
            {
                deadlines.swap_remove(index);
            }
        }
    }
}
