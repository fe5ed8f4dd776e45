//! How much work evaluation may do. Work is counted in ticks, ten to upstream's unit of cost; a byte read or written is one tick.

/// Ticks in one unit of cost.
pub(crate) const UNIT: usize = 10;
/// Upstream's `PerCallLimit`.
const PER_CALL: usize = 1_000_000 * UNIT;
/// Upstream's `RuntimeCELCostBudget`.
const PER_OBJECT: usize = 10_000_000 * UNIT;

/// Why an expression has no value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    #[error("{0}")]
    Error(String),
    #[error("no such overload")]
    Overload,
    #[error("operation cancelled: actual cost limit exceeded")]
    CallLimit,
    #[error(
        "validation failed due to running out of cost budget, no further validation rules will be run"
    )]
    OutOfBudget,
}

impl Failure {
    /// Messages quote values, so they are cut short.
    pub(crate) fn of(message: impl ToString) -> Failure {
        Failure::Error(message.to_string().chars().take(512).collect())
    }

    /// Whether evaluation must stop; other failures can be absorbed by `&&` and `||`.
    pub fn is_fatal(&self) -> bool {
        matches!(self, Failure::CallLimit | Failure::OutOfBudget)
    }
}

/// What the expressions of one object have spent.
#[derive(Debug, Default)]
pub struct Budget {
    call: usize,
    total: usize,
    /// The regular expressions used so far. Those that come from the object are not known when the rule is checked.
    pub(crate) patterns: crate::pattern::Patterns,
}

impl Budget {
    /// A budget of `cost` units, at most the default.
    pub fn of(cost: usize) -> Budget {
        Budget {
            total: PER_OBJECT.saturating_sub(cost * UNIT),
            ..Budget::default()
        }
    }

    /// Runs another expression in the middle of this one. Each has its own limit, and both count towards the total.
    pub(crate) fn nested<T>(&mut self, work: impl FnOnce(&mut Budget) -> T) -> T {
        let outer = self.call;
        let result = work(self);
        self.call = outer;
        result
    }

    pub(crate) fn begin_call(&mut self) {
        self.call = 0;
        self.total = self.total.saturating_add(UNIT);
    }

    pub(crate) fn spend(&mut self, ticks: usize) -> Result<(), Failure> {
        self.call = self.call.saturating_add(ticks);
        self.total = self.total.saturating_add(ticks);
        if self.call > PER_CALL {
            Err(Failure::CallLimit)
        } else if self.total > PER_OBJECT {
            Err(Failure::OutOfBudget)
        } else {
            Ok(())
        }
    }
}
