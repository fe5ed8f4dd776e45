//! Tells from samples of a thread whether it is still in the same poll.
//!
//! Tokio gives each poll a fresh cooperative budget, which only falls during the poll, and none to blocking work. Each sample takes
//! one unit of it. So a budget that has not fallen since the last sample belongs to a later poll.

use std::task::{self, Context, Waker};
use std::time::Duration;

use tokio::task::coop::{has_budget_remaining, poll_proceed};

/// A quarter of the limit that `tests/slow-polls` enforces, so that a poll shows before a slower machine fails on it.
const FIRST_REPORT: Duration = Duration::from_millis(25);

#[derive(Clone, Copy)]
pub(super) struct Sample {
    task: Option<tokio::task::Id>,
    budget: u8,
    /// The thread's CPU time.
    at: Duration,
}

impl Sample {
    /// `None` outside a poll, and in blocking work.
    pub fn take(at: Duration) -> Option<Self> {
        let budget = remaining_budget()?;
        consume_budget();
        let task = tokio::task::try_id();
        Some(Self { task, budget, at })
    }
}

/// Counts the units by consuming them, then restores them. `None` if they do not run out.
fn remaining_budget() -> Option<u8> {
    if !has_budget_remaining() {
        return Some(0);
    }
    let _restores_on_drop = poll_proceed(&mut Context::from_waker(Waker::noop()));
    (1..=u8::MAX).find(|_| !consume_budget())
}

/// Returns whether there was a unit. Without one, `poll_proceed` would queue its waker, which allocates.
fn consume_budget() -> bool {
    let has_budget = has_budget_remaining();
    if has_budget
        && let task::Poll::Ready(unit) = poll_proceed(&mut Context::from_waker(Waker::noop()))
    {
        unit.made_progress();
    }
    has_budget
}

#[derive(Clone, Copy)]
pub(super) struct Poll {
    first: Duration,
    last: Sample,
    report_above: Duration,
}

impl Poll {
    /// The poll that `sample` was taken in.
    pub fn after(previous: Option<Self>, sample: Sample) -> Self {
        let is_same = |poll: &Self| {
            poll.last.task == sample.task && sample.budget <= poll.last.budget.saturating_sub(1)
        };
        match previous.filter(is_same) {
            Some(poll) => Self {
                last: sample,
                ..poll
            },
            None => Self {
                first: sample.at,
                last: sample,
                report_above: FIRST_REPORT,
            },
        }
    }

    /// The CPU time used, once it exceeds `FIRST_REPORT`, and again at each doubling of that.
    pub fn overrun(&mut self) -> Option<Duration> {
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
