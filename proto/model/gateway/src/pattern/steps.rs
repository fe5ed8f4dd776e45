//! Runs the automaton of a regular expression, and charges the request's CPU budget one step for
//! each state that the text reaches.
//!
//! The search of `regex_automata` itself cannot be interrupted, so its worst case would have to be
//! charged in advance: every state at every byte.

use regex_automata::nfa::thompson::{NFA, State};

use super::{CpuBudget, TooCostly};

/// Whether the automaton matches from the start of `text`.
///
/// All possible states are followed at once, without backtracking. `current` holds the states to
/// visit at `position`. A state that consumes the byte there adds its successor to `following`, and
/// a state that consumes nothing adds its successors to `current`. When `current` is empty, the
/// search moves on by one byte.
pub(super) fn is_match(
    nfa: &NFA,
    text: &[u8],
    cpu_budget: &mut CpuBudget,
) -> Result<bool, TooCostly> {
    // Charge for initializing `reached`.
    cpu_budget.spend(nfa.states().len() / 8)?;
    // The position at which each state was last reached.
    let mut reached = vec![usize::MAX; nfa.states().len()];
    let (mut current, mut following) = (vec![nfa.start_anchored()], Vec::new());
    let mut position = 0;
    while !current.is_empty() {
        while let Some(state) = current.pop() {
            // Visit each state at most once for each position.
            if std::mem::replace(&mut reached[state.as_usize()], position) == position {
                continue;
            }
            cpu_budget.spend(1)?;
            match nfa.state(state) {
                State::ByteRange { trans } => {
                    following.extend(trans.matches(text, position).then_some(trans.next));
                }
                State::Sparse(sparse) => following.extend(sparse.matches(text, position)),
                State::Dense(dense) => following.extend(dense.matches(text, position)),
                // This is an assertion, such as `$` or `\b`.
                State::Look { look, next } => {
                    let holds = nfa.look_matcher().matches(*look, text, position);
                    current.extend(holds.then_some(*next));
                }
                State::Union { alternates } => {
                    cpu_budget.spend(alternates.len())?;
                    current.extend_from_slice(alternates);
                }
                State::BinaryUnion { alt1, alt2 } => current.extend([*alt1, *alt2]),
                State::Capture { next, .. } => current.push(*next),
                State::Fail => {}
                State::Match { .. } => return Ok(true),
            }
        }
        std::mem::swap(&mut current, &mut following);
        position += 1;
    }
    Ok(false)
}
