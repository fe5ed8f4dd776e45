//! Limits the work of evaluating CEL expressions.
//!
//! Work is counted in *ticks*. Ten ticks make one unit of Kubernetes' CEL cost, and reading or
//! writing a byte costs one tick. There is a limit for each evaluation of an expression, which
//! Kubernetes refers to as a *call*. A second limit applies to all expressions that run on one
//! object. A time limit also catches work whose cost is underestimated.

use std::time::{Duration, Instant};

/// Ticks in one unit of cost.
pub(crate) const COST_UNIT: usize = 10;
/// Upstream's `PerCallLimit`.
const MAX_TICKS_PER_CALL: usize = 1_000_000 * COST_UNIT;
/// Upstream's `RuntimeCELCostBudget`.
const MAX_TICKS_PER_OBJECT: usize = 10_000_000 * COST_UNIT;
/// The time limit for all expressions of one object. A debug build is several times slower.
const TIME_LIMIT: Duration = Duration::from_secs(if cfg!(debug_assertions) { 60 } else { 5 });
const TICKS_BETWEEN_CLOCK_CHECKS: usize = 100_000;

/// Why the evaluation of an expression failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    #[error("{0}")]
    Error(String),
    /// Evaluating one of an admission policy's `variables` failed. If one variable refers to
    /// another, the message names the innermost variable that failed.
    #[error("{0}")]
    Variable(Box<str>),
    /// An operation does not apply to the types of its operands.
    #[error("no such overload")]
    NoSuchOverload,
    #[error("operation cancelled: actual cost limit exceeded")]
    CallLimit,
    #[error(
        "validation failed due to running out of cost budget, no further validation rules will be run"
    )]
    OutOfBudget,
    #[error("operation interrupted: time limit exceeded")]
    TimeLimit,
}

impl Failure {
    /// Truncates the message, because it may quote large values.
    pub(crate) fn of(message: impl ToString) -> Failure {
        Failure::Error(message.to_string().chars().take(512).collect())
    }

    /// Whether evaluation must stop; other failures can be absorbed by `&&` and `||`.
    pub fn is_fatal(&self) -> bool {
        matches!(
            self,
            Failure::CallLimit | Failure::OutOfBudget | Failure::TimeLimit
        )
    }
}

/// The ticks that the expressions of one object have spent.
#[derive(Debug, Default)]
pub struct Budget {
    /// The ticks of the current expression.
    call_ticks: usize,
    total_ticks: usize,
    /// The end of the time limit. If the caller gave no deadline, it is set when the clock is first
    /// read.
    deadline: Option<Instant>,
    /// The `total_ticks` at which the clock is read again.
    next_clock_check: usize,
    /// Whether compiling literal regular expressions is charged too. That is the case in device
    /// selectors, which ordinary users can write.
    pub(crate) charges_literals: bool,
    /// The regular expressions used so far, for limiting their total size. The limit must be
    /// enforced during evaluation too, because an expression can take a pattern from the object.
    pub(crate) patterns: crate::pattern::Patterns,
}

impl Budget {
    /// A budget of `cost` units, capped at the default.
    pub fn of(cost: usize) -> Budget {
        Budget {
            // Start as if all but `cost` had been spent.
            total_ticks: MAX_TICKS_PER_OBJECT.saturating_sub(cost * COST_UNIT),
            ..Budget::default()
        }
    }

    /// A default budget that expires at `deadline` instead of after the default time limit.
    pub fn until(deadline: Option<Instant>) -> Budget {
        Budget {
            deadline,
            ..Budget::default()
        }
    }

    /// Runs `work`, which evaluates another expression in the middle of the current one. Each
    /// expression has its own call limit, and both count towards the total.
    pub(crate) fn nested<T>(&mut self, work: impl FnOnce(&mut Budget) -> T) -> T {
        let outer = self.call_ticks;
        let result = work(self);
        self.call_ticks = outer;
        result
    }

    pub(crate) fn begin_call(&mut self) {
        self.call_ticks = 0;
        self.total_ticks = self.total_ticks.saturating_add(COST_UNIT);
    }

    pub(crate) fn spend(&mut self, ticks: usize) -> Result<(), Failure> {
        self.call_ticks = self.call_ticks.saturating_add(ticks);
        self.spend_total_only(ticks)
    }

    /// Charges only the object's total, for work that its expressions share.
    pub(crate) fn spend_total_only(&mut self, ticks: usize) -> Result<(), Failure> {
        self.total_ticks = self.total_ticks.saturating_add(ticks);
        if self.call_ticks > MAX_TICKS_PER_CALL {
            Err(Failure::CallLimit)
        } else if self.total_ticks > MAX_TICKS_PER_OBJECT {
            Err(Failure::OutOfBudget)
        } else if self.total_ticks >= self.next_clock_check {
            self.read_clock()
        } else {
            Ok(())
        }
    }

    fn read_clock(&mut self) -> Result<(), Failure> {
        let now = Instant::now();
        if now >= *self.deadline.get_or_insert(now + TIME_LIMIT) {
            return Err(Failure::TimeLimit);
        }
        self.next_clock_check = self.total_ticks + TICKS_BETWEEN_CLOCK_CHECKS;
        Ok(())
    }
}
