//! Checks that the operations on one key are linearizable. That means that they can be put in a
//! sequence in which each takes effect between its call and its return, and each result is correct.
//!
//! This is Wing and Gong's search with Lowe's memoisation, as in the checker Porcupine. It walks
//! the calls and returns in order of time, and appends to the sequence any called operation whose
//! result fits the current state. It backtracks when it reaches the return of an operation that is
//! not in the sequence yet.
//!
//! A write with an unknown outcome may take effect at any time after its call, or never. It has no
//! return, so the search may leave it out. Herlihy and Wing, "Linearizability", show why keys can
//! be checked one by one.

use crate::history::{Action, Operation, Outcome, Time};
use std::collections::{BTreeMap, HashSet};

/// The search gives up after this many steps. The history of one key is short, and needs far fewer.
const MAX_STEPS: usize = 20_000_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Violation {
    /// This is the operation that could not be added to the longest partial sequence.
    NoValidOrder(Box<Operation>),
    /// The search took too long.
    Undecided,
}

/// The state that an operation requires, and for a write the state that it leaves. A state is the
/// number that stands for the key's value, or `None` if the object does not exist.
#[derive(Clone, Copy, Debug)]
enum Effect {
    Write { expected: Option<u32>, new: u32 },
    Is(Option<u32>),
    IsNot(Option<u32>),
}

impl Effect {
    /// Returns the state after the operation, or `None` if the operation is impossible in `state`.
    fn step(self, state: Option<u32>) -> Option<Option<u32>> {
        match self {
            Effect::Write { expected, new } => (state == expected).then_some(Some(new)),
            Effect::Is(value) => (state == value).then_some(state),
            Effect::IsNot(value) => (state != value).then_some(state),
        }
    }
}

/// An operation, reduced to what the search needs.
struct Candidate {
    effect: Effect,
    begin: Time,
    /// `None` if the outcome is unknown.
    end: Option<Time>,
    /// The index of the original operation.
    source: usize,
}

/// All operations must be on one key, which does not exist at the beginning.
pub fn check(operations: &[Operation]) -> Result<(), Violation> {
    let candidates = to_candidates(operations);
    search(&candidates).map_err(|stuck| match stuck {
        Some(source) => Violation::NoValidOrder(Box::new(operations[source].clone())),
        None => Violation::Undecided,
    })
}

/// Converts the operations, and numbers their values. It leaves out refused operations and reads
/// with an unknown outcome, which say nothing about the state.
fn to_candidates(operations: &[Operation]) -> Vec<Candidate> {
    let mut values: BTreeMap<&str, u32> = BTreeMap::new();
    let mut candidates = Vec::new();
    let mut number = |value| {
        let next = values.len() as u32;
        *values.entry(value).or_insert(next)
    };
    for (source, operation) in operations.iter().enumerate() {
        let (write, expected) = match &operation.action {
            Action::Create { value } => (Some(number(value)), None),
            Action::Update { expected, value } => (Some(number(value)), Some(number(expected))),
            Action::Read => (None, None),
        };
        let effect = match (write, &operation.outcome) {
            (_, Outcome::Refused) | (None, Outcome::Unknown) => continue,
            (Some(new), Outcome::Done { .. } | Outcome::Unknown) => Effect::Write { expected, new },
            (None, Outcome::Done { value, .. }) => Effect::Is(Some(number(value))),
            (_, Outcome::Absent) => Effect::Is(None),
            (_, Outcome::Conflict) => Effect::IsNot(expected),
        };
        candidates.push(Candidate {
            effect,
            begin: operation.invoked,
            end: (operation.outcome != Outcome::Unknown).then_some(operation.returned),
            source,
        });
    }
    candidates
}

#[derive(Clone, Copy)]
enum Event {
    Begin(usize),
    End(usize),
}

/// The calls (`Begin`) and returns (`End`) in order of time. They form a doubly linked list, so
/// that an operation can be removed and put back. Position 0 is a sentinel before the first event,
/// and the position after the last event ends the list.
struct Events {
    events: Vec<Event>,
    next: Vec<usize>,
    previous: Vec<usize>,
    /// The position of each operation's `End`, if it has one.
    ends: Vec<Option<usize>>,
}

impl Events {
    fn new(candidates: &[Candidate]) -> Self {
        let begins = candidates
            .iter()
            .enumerate()
            .map(|(i, op)| (op.begin, 0, i));
        let ends = candidates
            .iter()
            .enumerate()
            .filter_map(|(i, op)| Some((op.end?, 1, i)));
        let mut order: Vec<(Time, u8, usize)> = begins.chain(ends).collect();
        // At equal times, calls (0) sort before returns (1), so those operations count as
        // concurrent.
        order.sort_unstable();
        let mut events = vec![Event::Begin(usize::MAX)];
        let mut positions = vec![None; candidates.len()];
        for (_, end, i) in order {
            if end == 1 {
                positions[i] = Some(events.len());
            }
            events.push(if end == 1 {
                Event::End(i)
            } else {
                Event::Begin(i)
            });
        }
        let count = events.len();
        Events {
            events,
            next: (1..=count + 1).collect(),
            previous: (0..=count).map(|i| i.saturating_sub(1)).collect(),
            ends: positions,
        }
    }

    fn at(&self, position: usize) -> Option<Event> {
        self.events.get(position).copied()
    }

    fn unlink(&mut self, position: usize) {
        let (previous, next) = (self.previous[position], self.next[position]);
        self.next[previous] = next;
        self.previous[next] = previous;
    }

    fn relink(&mut self, position: usize) {
        let (previous, next) = (self.previous[position], self.next[position]);
        self.next[previous] = position;
        self.previous[next] = position;
    }

    fn take(&mut self, begin: usize, operation: usize) {
        self.unlink(begin);
        if let Some(end) = self.ends[operation] {
            self.unlink(end);
        }
    }

    fn put_back(&mut self, begin: usize, operation: usize) {
        if let Some(end) = self.ends[operation] {
            self.relink(end);
        }
        self.relink(begin);
    }
}

/// Searches for a valid sequence. The error is the index of the original operation that could not
/// be placed, or `None` if the search gave up.
fn search(candidates: &[Candidate]) -> Result<(), Option<usize>> {
    let mut events = Events::new(candidates);
    // The number of operations with a known outcome that are not in the sequence yet.
    let mut left = candidates.iter().filter(|op| op.end.is_some()).count();
    // A bit set of the operations in the sequence.
    let mut taken = vec![0_u64; candidates.len().div_ceil(64)];
    // The combinations of `taken` and state that were already explored.
    let mut seen: HashSet<(Vec<u64>, Option<u32>)> = HashSet::new();
    // The sequence. Each step has the position of its `Begin`, the operation, and the prior state.
    let mut path: Vec<(usize, usize, Option<u32>)> = Vec::new();
    let (mut state, mut position) = (None, events.next[0]);
    // The length of the longest sequence so far, and the operation that blocked it.
    let (mut furthest, mut stuck) = (0, None);
    let mut steps_left = MAX_STEPS;
    while left > 0 {
        steps_left -= 1;
        if steps_left == 0 {
            return Err(None);
        }
        match events.at(position) {
            Some(Event::Begin(i)) => {
                if let Some(after) = candidates[i].effect.step(state) {
                    taken[i / 64] |= 1 << (i % 64);
                    if seen.insert((taken.clone(), after)) {
                        path.push((position, i, state));
                        state = after;
                        events.take(position, i);
                        left -= usize::from(candidates[i].end.is_some());
                        position = events.next[0];
                        continue;
                    }
                    taken[i / 64] &= !(1 << (i % 64));
                }
                position = events.next[position];
            }
            blocked => {
                if let Some(Event::End(i)) = blocked
                    && (path.len() >= furthest || stuck.is_none())
                {
                    (furthest, stuck) = (path.len(), Some(candidates[i].source));
                }
                let Some((begin, i, before)) = path.pop() else {
                    return Err(stuck);
                };
                events.put_back(begin, i);
                taken[i / 64] &= !(1 << (i % 64));
                left += usize::from(candidates[i].end.is_some());
                state = before;
                position = events.next[begin];
            }
        }
    }
    Ok(())
}

#[cfg(test)]
#[path = "linear_tests.rs"]
mod tests;
