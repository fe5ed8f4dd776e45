//! Kubernetes' dialect of CEL: parsing, type checking, and evaluation within a cost budget.
//!
//! The third-party crate `cel` supplies the parser, arithmetic, conversions and the functions on
//! strings and times. `cel` has no type checker, and its evaluator cannot be metered or stopped, so
//! this crate checks and evaluates the syntax tree itself.

mod budget;
mod check;
pub mod device;
mod evaluate;
pub mod formats;
mod host;
mod json;
mod library;
mod parse;
mod pattern;
mod pattern_cost;
mod signatures;
mod static_type;
mod syntax;
mod value;

#[cfg(test)]
mod tests;

pub use budget::{Budget, Failure};
pub use check::Checked;
pub use host::{AUTHORIZER, Host};
pub use pattern::{BadPattern, Pattern, Patterns, PatternsTooLarge};
pub use pattern_cost::folded_classes;
pub use static_type::Type;
pub use value::{AccessCheck, Authorization, ListKind, Value};

/// Why an expression cannot be parsed, or fails the type check.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct CompileError(String);

/// A parsed expression.
#[derive(Debug)]
pub struct Program(syntax::Node);

impl Program {
    pub fn parse(source: &str) -> Result<Program, CompileError> {
        with_stack(|| parse::parse(source).map(Program)).map_err(CompileError)
    }

    /// Whether the expression reads this variable.
    pub fn uses(&self, variable: &str) -> bool {
        self.0.uses(variable)
    }

    /// Returns the expression's type and estimated cost. Its literal regular expressions are added
    /// to `patterns`.
    pub fn check(
        &self,
        variables: &[(&str, Type)],
        patterns: &mut Patterns,
    ) -> Result<Checked, CompileError> {
        with_stack(|| check::check(&self.0, variables, patterns)).map_err(CompileError)
    }

    pub fn evaluate(
        &self,
        variables: &[(&str, Value)],
        budget: &mut Budget,
    ) -> Result<Value, Failure> {
        budget.begin_call();
        with_stack(|| evaluate::evaluate(&self.0, variables, None, budget))
    }

    /// Evaluates an admission expression with the variables of `host`. The host may call this
    /// recursively, to compute one of a policy's `variables`.
    pub fn evaluate_in(&self, host: &dyn Host, budget: &mut Budget) -> Result<Value, Failure> {
        budget.begin_call();
        with_stack(|| evaluate::evaluate(&self.0, &[], Some(host), budget))
    }
}

/// Runs `work` with at least 32 MiB of stack. Only the pages that are touched take memory. Nested
/// calls of this function reuse that stack.
pub fn with_stack<T>(work: impl FnOnce() -> T) -> T {
    stacker::maybe_grow(32 << 20, 64 << 20, work)
}
