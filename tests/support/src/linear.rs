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

/// The number that stands for the key's value, or `None` if the object does not exist.
type State = Option<u32>;

/// The state that an operation requires, and for a write the value that it leaves.
#[derive(Clone, Copy, Debug)]
enum Effect {
    Write { expected: State, new: u32 },
    Is(State),
    IsNot(State),
}

impl Effect {
    fn fits(self, state: State) -> bool {
        match self {
            Effect::Write { expected, .. } | Effect::Is(expected) => state == expected,
            Effect::IsNot(excluded) => state != excluded,
        }
    }

    fn state_after(self, state: State) -> State {
        match self {
            Effect::Write { new, .. } => Some(new),
            Effect::Is(_) | Effect::IsNot(_) => state,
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
    search(&candidates, operations)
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
        let (written, expected) = match &operation.action {
            Action::Create { value } => (Some(number(value)), None),
            Action::Update { expected, value } => (Some(number(value)), Some(number(expected))),
            Action::Read => (None, None),
        };
        let effect = match (written, &operation.outcome) {
            (_, Outcome::Refused) | (None, Outcome::Unknown) => continue,
            (Some(new), Outcome::Done { .. } | Outcome::Unknown) => Effect::Write { expected, new },
            (None, Outcome::Done { value, .. }) => Effect::Is(Some(number(value))),
            (_, Outcome::Absent) => Effect::Is(None),
            // A conflict shows that the state was not the one that the write expected.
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

/// The call or the return of the candidate with this index. Calls sort before returns, so that
/// operations that meet at one instant count as concurrent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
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
    /// For each candidate, the position in `events` of its `End`, if it has one.
    ends: Vec<Option<usize>>,
}

impl Events {
    fn new(candidates: &[Candidate]) -> Self {
        let mut timed = Vec::new();
        for (i, candidate) in candidates.iter().enumerate() {
            timed.push((candidate.begin, Event::Begin(i)));
            if let Some(end) = candidate.end {
                timed.push((end, Event::End(i)));
            }
        }
        timed.sort_unstable();
        let sentinel = Event::Begin(usize::MAX);
        let mut events = vec![sentinel];
        let mut ends = vec![None; candidates.len()];
        for (_, event) in timed {
            if let Event::End(i) = event {
                ends[i] = Some(events.len());
            }
            events.push(event);
        }
        let count = events.len();
        // Link each position to its neighbours, including the position that ends the list.
        Events {
            events,
            next: (1..=count + 1).collect(),
            previous: (0..=count).map(|i| i.saturating_sub(1)).collect(),
            ends,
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

    /// Removes an operation's call, which is at position `begin`, and its return from the list.
    fn take(&mut self, begin: usize, operation: usize) {
        self.unlink(begin);
        if let Some(end) = self.ends[operation] {
            self.unlink(end);
        }
    }

    /// Undoes the latest `take`. An unlinked event still knows its neighbours.
    fn put_back(&mut self, begin: usize, operation: usize) {
        if let Some(end) = self.ends[operation] {
            self.relink(end);
        }
        self.relink(begin);
    }
}

/// A bit set of candidates' indexes.
#[derive(Clone, PartialEq, Eq, Hash)]
struct BitSet(Vec<u64>);

impl BitSet {
    fn with_capacity(bits: usize) -> Self {
        Self(vec![0; bits.div_ceil(64)])
    }

    fn insert(&mut self, index: usize) {
        self.0[index / 64] |= 1 << (index % 64);
    }

    fn remove(&mut self, index: usize) {
        self.0[index / 64] &= !(1 << (index % 64));
    }
}

/// An operation in the sequence, with what is needed to take it out again.
struct Placement {
    candidate: usize,
    begin_position: usize,
    state_before: State,
}

/// Searches for a valid sequence of `candidates`, which were made from `operations`.
///
/// For example, a write of `a` lasts from time 0 to 9, and a read from 2 to 3 finds no object:
///
/// ```text
/// event          sequence
/// Begin(write)   write         the write fits, and is taken
/// Begin(read)    write         the read does not fit the state `a`, and is passed over
/// End(read)                    the read is not in the sequence, so the write is put back
/// Begin(read)    read          the read fits
/// Begin(write)   read, write   the write fits, and no operation is left
/// ```
fn search(candidates: &[Candidate], operations: &[Operation]) -> Result<(), Violation> {
    let mut events = Events::new(candidates);
    let mut sequence: Vec<Placement> = Vec::new();
    let mut in_sequence = BitSet::with_capacity(candidates.len());
    // The number of operations with a known outcome that are not in the sequence yet.
    let mut unplaced = candidates.iter().filter(|op| op.end.is_some()).count();
    // Two sequences with the same operations and the same final state can be continued in the same
    // ways. `explored` has each such pair that was reached, so that it is searched only once.
    let mut explored: HashSet<(BitSet, State)> = HashSet::new();
    let mut state: State = None;
    let mut position = events.next[0];
    // The length of the longest sequence so far, and the operation that blocked it.
    let mut longest = 0;
    let mut blocker: Option<&Operation> = None;
    let mut steps_left = MAX_STEPS;
    while unplaced > 0 {
        steps_left -= 1;
        if steps_left == 0 {
            return Err(Violation::Undecided);
        }
        match events.at(position) {
            Some(Event::Begin(i)) => {
                // Append the operation if it fits and the resulting pair is not in `explored`. The
                // walk then restarts at the first remaining event.
                let effect = candidates[i].effect;
                if effect.fits(state) {
                    let after = effect.state_after(state);
                    in_sequence.insert(i);
                    let is_unexplored = explored.insert((in_sequence.clone(), after));
                    if is_unexplored {
                        sequence.push(Placement {
                            candidate: i,
                            begin_position: position,
                            state_before: state,
                        });
                        state = after;
                        events.take(position, i);
                        unplaced -= usize::from(candidates[i].end.is_some());
                        position = events.next[0];
                        continue;
                    }
                    in_sequence.remove(i);
                }
                position = events.next[position];
            }
            // This is the return of an operation that is not in the sequence, or the end of the
            // list. Undo the last placement, and continue with the event after its call.
            dead_end => {
                // If no sequence got further, this operation is the one to report as the violation.
                if let Some(Event::End(i)) = dead_end
                    && (sequence.len() >= longest || blocker.is_none())
                {
                    longest = sequence.len();
                    blocker = Some(&operations[candidates[i].source]);
                }
                let Some(last) = sequence.pop() else {
                    return Err(match blocker {
                        Some(operation) => Violation::NoValidOrder(Box::new(operation.clone())),
                        None => Violation::Undecided,
                    });
                };
                events.put_back(last.begin_position, last.candidate);
                in_sequence.remove(last.candidate);
                unplaced += usize::from(candidates[last.candidate].end.is_some());
                state = last.state_before;
                position = events.next[last.begin_position];
            }
        }
    }
    Ok(())
}

#[cfg(test)]
#[path = "linear_tests.rs"]
mod tests;
