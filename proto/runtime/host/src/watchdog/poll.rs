//! Decides from periodic samples of a thread whether the thread is still in the same poll of an
//! async task, so that tests can report slow polls.
//!
//! Tokio gives each poll a fresh cooperative budget, which only falls during the poll. Blocking
//! work has an unlimited budget, and is not sampled. Each sample consumes one unit of the budget,
//! so if the budget has not fallen since the last sample, a new poll has begun.
//!
//! ```text
//! CPU time   budget found   conclusion
//! 10 ms      128            a poll has begun; the sample leaves 127
//! 20 ms      127            the same poll, which has used at least 10 ms
//! 30 ms      128            the budget was refilled, so this is a new poll
//! ```

use std::task::{self, Context, Waker};
use std::time::Duration;

use tokio::task::coop::{has_budget_remaining, poll_proceed};

/// The CPU time at which a poll is first reported. It is a quarter of the limit that
/// `tests/slow-polls` enforces, so that a slow poll is noticed before it fails that test on a
/// slower machine.
const FIRST_REPORT_THRESHOLD: Duration = Duration::from_millis(25);

#[derive(Clone, Copy)]
pub(super) struct Sample {
    task: Option<tokio::task::Id>,
    budget: u8,
    /// The thread's CPU time.
    at: Duration,
}

impl Sample {
    /// Samples the current thread, whose CPU time is `at`. Returns `None` outside a poll, and in
    /// blocking work.
    pub fn take(at: Duration) -> Option<Self> {
        let budget = remaining_budget()?;
        consume_budget();
        let task = tokio::task::try_id();
        Some(Self { task, budget, at })
    }
}

/// Counts the units of budget by consuming them, and then restores them. Returns `None` if the
/// budget is unlimited.
fn remaining_budget() -> Option<u8> {
    if !has_budget_remaining() {
        return Some(0);
    }
    // This guard takes one unit, and restores the whole budget when dropped.
    let _restores_on_drop = poll_proceed(&mut Context::from_waker(Waker::noop()));
    // With a budget of 3, the guard has left 2 units, so attempt 3 is the first that fails.
    for attempt in 1..=u8::MAX {
        let had_budget = consume_budget();
        if !had_budget {
            return Some(attempt);
        }
    }
    None
}

/// Consumes one unit of budget, and returns whether there was one. The budget is checked first,
/// because `poll_proceed` would otherwise queue its waker. Queuing allocates memory, which is
/// unsafe because this function runs in a signal handler.
fn consume_budget() -> bool {
    let has_budget = has_budget_remaining();
    if has_budget
        && let task::Poll::Ready(unit) = poll_proceed(&mut Context::from_waker(Waker::noop()))
    {
        unit.made_progress();
    }
    has_budget
}

/// One poll of a task, as far as the samples have seen it.
#[derive(Clone, Copy)]
pub(super) struct Poll {
    /// The thread's CPU time at the poll's first sample.
    first: Duration,
    last: Sample,
    report_above: Duration,
}

impl Poll {
    /// Returns the poll that `sample` was taken in: either `previous`, continued, or a new one.
    pub fn continue_or_begin(previous: Option<Self>, sample: Sample) -> Self {
        let is_same = |poll: &Self| {
            let budget_after_last_sample = poll.last.budget.saturating_sub(1);
            poll.last.task == sample.task && sample.budget <= budget_after_last_sample
        };
        match previous.filter(is_same) {
            Some(poll) => Self {
                last: sample,
                ..poll
            },
            None => Self {
                first: sample.at,
                last: sample,
                report_above: FIRST_REPORT_THRESHOLD,
            },
        }
    }

    /// Returns the poll's CPU time if a report is due. The first report is due above
    /// `FIRST_REPORT_THRESHOLD`, and the threshold doubles after each report.
    pub fn cpu_time_to_report(&mut self) -> Option<Duration> {
        let used = self.last.at.saturating_sub(self.first);
        if used <= self.report_above {
            return None;
        }
        while self.report_above < used {
            self.report_above *= 2;
        }
        Some(used)
    }
}
