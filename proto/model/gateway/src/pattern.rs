//! Matches tenants' regular expressions, in RE2's syntax, with a limit on CPU time.
//!
//! The time is counted in *steps*, each roughly one state of the automaton at one byte of the text.
//! The steps of a match are at most the pattern's size times the text's length. Matching keeps no
//! cache. Both the size of a pattern and the steps for one HTTP request are limited.
//!
//! Several namespaces can have rules for the same host, and a request may be matched against all of
//! them. Each namespace then gets its own budget of steps, so that one namespace's costly
//! expressions cannot make the requests to another fail.

mod search;
mod steps;
mod text;

use std::collections::BTreeMap;

use regex_automata::nfa::thompson::{self, NFA, State, pikevm::PikeVM};
use regex_automata::util::syntax;
use regex_syntax::hir::HirKind;
pub use search::{Search, SearchError};
pub use text::{is_literal, literal_start, respelled};

/// The size limit of a compiled pattern, enough for a few hundred characters and repetitions.
pub(crate) const MAX_SIZE: usize = 16 << 10;
/// The steps allowed for routing one request, which take a few milliseconds.
const MAX_STEPS: usize = 1_000_000;
/// Once all namespaces together have spent this many steps on one request, each namespace may spend
/// at most [`REDUCED_MAX_STEPS`] more.
const MAX_TOTAL_STEPS: usize = 4 * MAX_STEPS;
const REDUCED_MAX_STEPS: usize = MAX_STEPS / 10;

/// Why a regular expression is refused. Each variant quotes the start of the expression.
#[derive(Debug, thiserror::Error)]
pub enum PatternError {
    #[error("the regular expression {0:?} is too large")]
    TooLarge(String),
    #[error("{0:?} is not a regular expression in RE2's syntax")]
    Syntax(String, #[source] Box<thompson::BuildError>),
}

#[derive(Debug)]
pub struct Pattern {
    machine: PikeVM,
    /// The literal prefix of every match.
    prefix: Vec<u8>,
    /// The longest literal that every match contains after its start.
    infix: String,
}

/// The steps that a request has left.
pub struct CpuBudget(usize);

/// One request's budgets of steps, with a separate one for each key `H`, such as a namespace.
#[derive(Default)]
pub struct CpuBudgets<H> {
    left: BTreeMap<H, CpuBudget>,
    spent: usize,
}

#[derive(Debug, PartialEq, Eq)]
pub struct TooCostly;

impl Default for CpuBudget {
    fn default() -> Self {
        Self(MAX_STEPS)
    }
}

impl CpuBudget {
    /// # Errors
    /// Fewer than `steps` are left.
    pub fn spend(&mut self, steps: usize) -> Result<(), TooCostly> {
        self.0 = self.0.checked_sub(steps).ok_or(TooCostly)?;
        Ok(())
    }
}

impl<H: Ord> CpuBudgets<H> {
    /// Runs `matching` with the budget of `key`.
    pub fn with_budget_of<T>(&mut self, key: H, matching: impl FnOnce(&mut CpuBudget) -> T) -> T {
        let cpu_budget = self.left.entry(key).or_default();
        if self.spent > MAX_TOTAL_STEPS {
            cpu_budget.0 = cpu_budget.0.min(REDUCED_MAX_STEPS);
        }
        let before = cpu_budget.0;
        let result = matching(cpu_budget);
        self.spent += before - cpu_budget.0;
        result
    }
}

impl Pattern {
    /// # Errors
    /// Why the expression is invalid or too large.
    pub fn new(expression: &str) -> Result<Self, PatternError> {
        let limits = thompson::Config::new()
            .utf8(false)
            .which_captures(thompson::WhichCaptures::None)
            .nfa_size_limit(Some(MAX_SIZE));
        let mut builder = PikeVM::builder();
        let dialect = syntax::Config::new().unicode(false).utf8(false);
        builder.syntax(dialect);
        builder.thompson(limits);
        // The expression is wrapped in a group, to anchor its end. Compile it without the group
        // first, because an invalid expression such as `a)|(b` would be valid inside the group.
        if let Err(error) = builder.build(expression) {
            return Err(pattern_error(expression, error));
        }
        let anchored = builder.build(&format!("(?:{expression})$"));
        let machine = anchored.map_err(|error| pattern_error(expression, error))?;
        Ok(Self {
            prefix: literal_prefix(machine.get_nfa()),
            infix: literal_infix(expression, &dialect).unwrap_or_default(),
            machine,
        })
    }

    /// Whether the pattern matches all of `text`.
    ///
    /// # Errors
    /// The request has too few steps left for the match.
    pub fn matches(&self, text: &[u8], cpu_budget: &mut CpuBudget) -> Result<bool, TooCostly> {
        cpu_budget.spend(self.prefix.len())?;
        if !text.starts_with(&self.prefix) {
            return Ok(false);
        }
        if !self.infix.is_empty() {
            // A substring search is fast, so it costs only one step for every 8 bytes.
            cpu_budget.spend((text.len() + self.infix.len()) / 8)?;
            if str::from_utf8(text).is_ok_and(|text| !text.contains(&self.infix)) {
                return Ok(false);
            }
        }
        steps::is_match(self.machine.get_nfa(), text, cpu_budget)
    }
}

fn pattern_error(expression: &str, error: thompson::BuildError) -> PatternError {
    let quoted = caravel_api::field::abbreviated(expression).to_string();
    if error.size_limit().is_some() {
        PatternError::TooLarge(quoted)
    } else {
        PatternError::Syntax(quoted, Box::new(error))
    }
}

fn literal_infix(expression: &str, dialect: &syntax::Config) -> Option<String> {
    let parsed = syntax::parse_with(expression, dialect).ok()?;
    let HirKind::Concat(parts) = parsed.kind() else {
        return None;
    };
    let literals = parts.iter().skip(1).filter_map(|part| match part.kind() {
        HirKind::Literal(literal) => str::from_utf8(&literal.0).ok(),
        _ => None,
    });
    literals
        .max_by_key(|literal| literal.len())
        .map(str::to_owned)
}

fn literal_prefix(nfa: &NFA) -> Vec<u8> {
    let (mut prefix, mut state) = (Vec::new(), nfa.start_anchored());
    // Follow the automaton until it has a choice. The number of states bounds the walk.
    for _ in 0..nfa.states().len() {
        state = match nfa.state(state) {
            State::Look { next, .. } => *next,
            State::ByteRange { trans } if trans.start == trans.end => {
                prefix.push(trans.start);
                trans.next
            }
            _ => break,
        };
    }
    prefix
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_whole_texts_within_their_limits() {
        let long = "a".repeat(60_000);
        for (expression, text, expected) in [
            (r"/v\d+/\w+", "/v12/users", "Ok(true)"),
            ("/a|/b", "/a/c", "Ok(false)"),
            ("b", "ab", "Ok(false)"),
            ("(a+)+b", &long[..1000], "Ok(false)"),
            // These two keep many states active throughout the long text.
            ("(a*){50}", &long, "Err(TooCostly)"),
            (
                &format!("(?:(?:{}).)*[A-Z]", "|".repeat(300)),
                &long,
                "Err(TooCostly)",
            ),
            // These fail early: no state stays active, or a required literal is missing.
            ("(a?){50}", &long, "Ok(false)"),
            ("(a*){50}/v1/.*", &long, "Ok(false)"),
            ("^ab(a?){50}", &long, "Ok(false)"),
            // Neither of these has a literal prefix `ab`.
            ("ab?c|d", "ac", "Ok(true)"),
            ("(?i)ab", "AB", "Ok(true)"),
            ("(a{100}){100}", "", "too large"),
            ("a)|(b", "", "not a regular expression"),
            ("(?=a)", "", "not a regular expression"),
        ] {
            let found = Pattern::new(expression).map_or_else(
                |why| why.to_string(),
                |pattern| {
                    format!(
                        "{:?}",
                        pattern.matches(text.as_bytes(), &mut CpuBudget::default())
                    )
                },
            );
            assert!(found.contains(expected), "{expression}: {found}");
        }
    }

    #[test]
    fn counting_steps_changes_no_result() {
        use regex_automata::{Anchored, Input};
        #[rustfmt::skip] // a table
        let parts = ["a", "/b", "(a|/b|)", ".*", "[^a]+?", "(?i:A)?", r"\b", "^", "(?m:$)", "(a*)*", "|", "[a/]{1,2}"];
        let texts = [
            &b""[..],
            b"a",
            b"A",
            b"/b",
            b"aa",
            b"a/b",
            b"/ba",
            b"a/ba",
            b"a\n",
            b"\xff/b",
        ];
        let mut expressions = Vec::new();
        for first in parts {
            for second in parts {
                expressions.extend(parts.map(|third| format!("{first}{second}{third}")));
            }
        }
        for expression in expressions {
            let pattern = Pattern::new(&expression).unwrap();
            let mut cache = pattern.machine.create_cache();
            for text in texts {
                let input = Input::new(text).anchored(Anchored::Yes);
                let expected = pattern.machine.is_match(&mut cache, input);
                let found = pattern.matches(text, &mut CpuBudget::default());
                assert_eq!(found, Ok(expected), "{expression} {text:?}");
            }
        }
    }
}
