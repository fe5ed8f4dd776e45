//! A regular expression as nginx uses it: it may match a part of the text, and its groups are
//! captured.

use regex_automata::nfa::thompson::{self, NFA, State, pikevm::PikeVM};
use regex_automata::util::syntax;

use super::{CpuBudget, MAX_SIZE, TooCostly};

/// The limit on capture groups, because a search stores the position of every group for each NFA
/// state.
const MAX_GROUPS: usize = 16;

/// Why an expression is refused. Each message continues a sentence that starts with the expression.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.message())]
pub enum SearchError {
    TooCostly,
    Syntax,
    TooManyGroups,
}

impl SearchError {
    pub fn message(self) -> &'static str {
        match self {
            Self::TooCostly => "is too costly as a regular expression",
            Self::Syntax => {
                "is not a regular expression in RE2's syntax, which has no lookaround or backreferences"
            }
            Self::TooManyGroups => "has more than 16 groups",
        }
    }
}

#[derive(Debug)]
pub struct Search {
    expression: Box<str>,
    machine: PikeVM,
    /// The bytes that every matching text starts with, ignoring case.
    prefix: Vec<u8>,
}

impl PartialEq for Search {
    fn eq(&self, other: &Self) -> bool {
        self.expression == other.expression
    }
}

impl Eq for Search {}

impl Search {
    /// # Errors
    /// The expression is invalid, is too costly, or has too many groups.
    pub fn new(expression: &str) -> Result<Self, SearchError> {
        let limits = thompson::Config::new()
            .utf8(false)
            .nfa_size_limit(Some(MAX_SIZE));
        let mut builder = PikeVM::builder();
        builder.syntax(syntax::Config::new().unicode(false).utf8(false));
        let machine = builder.thompson(limits).build(expression);
        let machine = machine.map_err(|error| match error.size_limit() {
            Some(_) => SearchError::TooCostly,
            None => SearchError::Syntax,
        })?;
        // The count includes group 0, which is the whole match.
        if machine.get_nfa().group_info().all_group_len() > MAX_GROUPS + 1 {
            return Err(SearchError::TooManyGroups);
        }
        Ok(Self {
            expression: expression.into(),
            prefix: literal_prefix(machine.get_nfa()),
            machine,
        })
    }

    /// The first match and its groups. A group that did not participate in the match is empty.
    ///
    /// # Errors
    /// The search would exceed the request's remaining `cpu_budget`.
    pub fn captures<'a>(
        &self,
        text: &'a [u8],
        cpu_budget: &mut CpuBudget,
    ) -> Result<Option<Vec<&'a [u8]>>, TooCostly> {
        let start = text.get(..self.prefix.len());
        if !start.is_some_and(|start| start.eq_ignore_ascii_case(&self.prefix)) {
            return Ok(None);
        }
        let nfa = self.machine.get_nfa();
        // Charge the worst case in advance: every state at every byte. The search's cache costs
        // extra, since it stores the start and the end of every group for each state.
        cpu_budget.spend(nfa.states().len() * (text.len() + nfa.group_info().slot_len()))?;
        let (mut cache, mut groups) = (self.machine.create_cache(), self.machine.create_captures());
        self.machine.captures(&mut cache, text, &mut groups);
        let texts = groups
            .iter()
            .map(|span| span.map_or(&[][..], |span| &text[span.range()]));
        Ok(groups.is_match().then(|| texts.collect()))
    }
}

/// Follows the NFA from its start for as long as only one byte can come next, ignoring case. The
/// prefix is empty unless the expression is anchored at the start.
fn literal_prefix(nfa: &NFA) -> Vec<u8> {
    let (mut prefix, mut state) = (Vec::new(), nfa.start_anchored());
    if !nfa.is_always_start_anchored() {
        return prefix;
    }
    // The number of states bounds the walk.
    for _ in 0..nfa.states().len() {
        let ranges = match nfa.state(state) {
            State::Look { next, .. } | State::Capture { next, .. } => {
                state = *next;
                continue;
            }
            State::ByteRange { trans } => std::slice::from_ref(trans),
            State::Sparse(sparse) => &sparse.transitions,
            _ => break,
        };
        let Some(first) = ranges.first() else { break };
        let is_same_byte = |range: &thompson::Transition| {
            range.start == range.end
                && range.start.eq_ignore_ascii_case(&first.start)
                && range.next == first.next
        };
        if !ranges.iter().all(is_same_byte) {
            break;
        }
        prefix.push(first.start);
        state = first.next;
    }
    prefix
}
