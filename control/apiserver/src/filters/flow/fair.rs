//! Decides which requests run and which wait. A *seat* is the right to run one request.
//!
//! Seats are first divided among priority levels. A level's *nominal* seats are its share of all
//! seats. It may lend some of these to other levels, and the rest are reserved for it. Any other
//! free seat goes to the level that uses the smallest fraction of its nominal seats.
//!
//! ```text
//! There are 20 seats. Level a has 10 and lends half. Levels b and c have 8 and 2, and lend none.
//! If only b has requests, it runs up to 13: on its own 8 seats, and on the 5 that a lends.
//! ```
//!
//! Within a level, a seat goes to the queue with the fewest running requests. A *flow*, the
//! requests of one user or namespace, may use only a few of the queues (shuffle sharding, see
//! `hand`). A flow that floods its own queues therefore cannot shut out the others.
//!
//! This follows the ideas of KEP-1040, and uses no clock or task.

use std::borrow::Cow;
use std::collections::VecDeque;

/// A priority level: its share of the server's seats, and the settings of its queues.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Level {
    pub name: Cow<'static, str>,
    /// `nominalConcurrencyShares`: the level's weight when all seats are divided among the levels.
    pub shares: usize,
    /// `lendablePercent`: the percentage of the level's nominal seats that other levels may borrow.
    pub lendable_percent: usize,
    /// `borrowingLimitPercent`: how many seats the level may borrow, as a percentage of its nominal
    /// seats. `None` means no limit.
    pub borrowing_percent: Option<usize>,
    /// The number of queues. With 0, a request that finds no seat is rejected.
    pub queues: usize,
    /// `handSize`: how many of the queues one flow may use.
    pub hand: usize,
    /// `queueLengthLimit`: the most requests in one queue.
    pub queue_length: usize,
}

/// Why a request is rejected at once. These are the reasons in upstream's metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refused {
    /// Every queue that the request's flow may use is full.
    QueueFull,
    /// No seat is free and the level has no queues.
    ConcurrencyLimit,
}

impl Refused {
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Self::QueueFull => "queue-full",
            Self::ConcurrencyLimit => "concurrency-limit",
        }
    }
}

/// Where a request runs or waits: the indexes of its level and its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ticket {
    pub level: usize,
    pub queue: usize,
}

/// The decision for a new request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Arrival {
    Runs(Ticket),
    Waits(Ticket),
    Refused(Refused),
}

#[derive(Debug)]
struct Queue<T> {
    waiting: VecDeque<T>,
    running: usize,
    /// The value of `SeatPool::dispatches` when this queue last got a seat. In a tie, the queue
    /// that was served least recently is next.
    last_dispatch: u64,
}

/// The seats and the queues of one priority level.
#[derive(Debug)]
struct LevelState<T> {
    config: Level,
    /// The level's share of all seats.
    nominal: usize,
    /// The nominal seats that the level does not lend.
    reserved: usize,
    running: usize,
    waiting: usize,
    queues: Vec<Queue<T>>,
}

/// All seats of a server, by priority level. `T` represents a queued request.
///
/// The caller passes each new request to `arrive`, and then to `wait` if it must be queued. When a
/// request finishes, the caller calls `leave`, and then `next` until no queued request can run.
#[derive(Debug)]
pub(crate) struct SeatPool<T> {
    seats: usize,
    running: usize,
    /// How many times a request has been given a seat.
    dispatches: u64,
    /// The number that was last given to a queued request.
    last_number: u64,
    levels: Vec<LevelState<T>>,
}

impl<T> SeatPool<T> {
    pub(crate) fn new(levels: &[Level], seats: usize) -> Self {
        let mut pool = Self {
            seats,
            running: 0,
            dispatches: 0,
            last_number: 0,
            levels: Vec::new(),
        };
        pool.configure(levels);
        pool
    }

    /// Changes the levels while requests run and wait. The requests' tickets stay valid, because a
    /// removed level keeps its index until it is idle. Until then, that level runs its requests on
    /// borrowed seats.
    pub(crate) fn configure(&mut self, levels: &[Level]) {
        let is_removed =
            |state: &LevelState<T>| levels.iter().all(|level| level.name != state.config.name);
        // A removed level loses its own seats, and may borrow without a limit.
        for state in self.levels.iter_mut().filter(|state| is_removed(state)) {
            state.nominal = 0;
            state.reserved = 0;
            state.config.borrowing_percent = None;
        }
        let total_shares = levels
            .iter()
            .map(|level| level.shares)
            .sum::<usize>()
            .max(1);
        for config in levels {
            // An existing level keeps its index. A new level takes the index of a removed level
            // that is idle, or else is appended.
            let reusable_index = || {
                self.levels
                    .iter()
                    .position(|state| state.running + state.waiting == 0 && is_removed(state))
            };
            let at = self
                .position(&config.name)
                .or_else(reusable_index)
                .unwrap_or(self.levels.len());
            if at == self.levels.len() {
                self.levels.push(LevelState {
                    config: Level::default(),
                    nominal: 0,
                    reserved: 0,
                    running: 0,
                    waiting: 0,
                    queues: Vec::new(),
                });
            }
            let state = &mut self.levels[at];
            state.config.clone_from(config);
            state.nominal = (self.seats * config.shares).div_ceil(total_shares);
            // Rounded down, so that the reserved seats of all levels never exceed the total.
            let nominal_rounded_down = self.seats * config.shares / total_shares;
            state.reserved = nominal_rounded_down * (100 - config.lendable_percent) / 100;
            // Queues are never removed, because tickets refer to them. Even a level without
            // queuing has one, which counts its running requests.
            let queues = state.queues.len().max(config.queues).max(1);
            state.queues.resize_with(queues, || Queue {
                waiting: VecDeque::new(),
                running: 0,
                last_dispatch: 0,
            });
        }
    }

    pub(crate) fn position(&self, level: &str) -> Option<usize> {
        self.levels
            .iter()
            .position(|state| state.config.name == level)
    }

    /// The nominal seats of a level.
    pub(crate) fn nominal(&self, level: usize) -> usize {
        self.levels[level].nominal
    }

    /// Returns a unique number that identifies a queued request.
    pub(crate) fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Decides whether a new request of `flow` runs, waits or is rejected.
    ///
    /// `continues` is true for a further page of a paginated list. Under overload, rejected pages
    /// would slow all lists down until their continue tokens expire, and no list would finish. A
    /// further page may therefore join a queue of up to twice the length limit, which favours the
    /// lists that have begun.
    pub(crate) fn arrive(&mut self, level: usize, flow: u64, continues: bool) -> Arrival {
        let queue = self.shortest_queue(level, flow);
        let ticket = Ticket { level, queue };
        let state = &self.levels[level];
        // A new request never overtakes the queued requests of its level.
        if state.waiting == 0 && self.has_seat(level) {
            self.take_seat(ticket);
            return Arrival::Runs(ticket);
        }
        if state.config.queues == 0 {
            return Arrival::Refused(Refused::ConcurrencyLimit);
        }
        let limit = state.config.queue_length * if continues { 2 } else { 1 };
        if state.queues[queue].waiting.len() >= limit {
            return Arrival::Refused(Refused::QueueFull);
        }
        Arrival::Waits(ticket)
    }

    /// Queues a request for which [`arrive`](Self::arrive) returned `Waits`.
    pub(crate) fn wait(&mut self, ticket: Ticket, request: T) {
        let level = &mut self.levels[ticket.level];
        level.queues[ticket.queue].waiting.push_back(request);
        level.waiting += 1;
    }

    /// Frees the seat of a finished request. Call [`next`](Self::next) afterwards.
    pub(crate) fn leave(&mut self, ticket: Ticket) {
        let level = &mut self.levels[ticket.level];
        level.running = level.running.saturating_sub(1);
        let queue = &mut level.queues[ticket.queue];
        queue.running = queue.running.saturating_sub(1);
        self.running = self.running.saturating_sub(1);
    }

    /// Removes a request from its queue. Returns false if it is no longer queued.
    pub(crate) fn give_up(&mut self, ticket: Ticket, is_request: impl Fn(&T) -> bool) -> bool {
        let level = &mut self.levels[ticket.level];
        let waiting = &mut level.queues[ticket.queue].waiting;
        let Some(at) = waiting.iter().position(is_request) else {
            return false;
        };
        waiting.remove(at);
        level.waiting -= 1;
        true
    }

    /// Dequeues the next request and gives it a seat, if one is available.
    pub(crate) fn next(&mut self) -> Option<(Ticket, T)> {
        // Pick the level that uses the smallest fraction of its nominal seats, in millionths.
        let level = (0..self.levels.len())
            .filter(|level| self.levels[*level].waiting > 0 && self.has_seat(*level))
            .min_by_key(|level| {
                let level = &self.levels[*level];
                level.running * 1_000_000 / level.nominal.max(1)
            })?;
        // Within that level, pick the queue with the fewest running requests.
        let (queue, _) = self.levels[level]
            .queues
            .iter()
            .enumerate()
            .filter(|(_, queue)| !queue.waiting.is_empty())
            .min_by_key(|(_, queue)| (queue.running, queue.last_dispatch))?;
        let request = self.levels[level].queues[queue].waiting.pop_front()?;
        self.levels[level].waiting -= 1;
        let ticket = Ticket { level, queue };
        self.take_seat(ticket);
        Some((ticket, request))
    }

    fn take_seat(&mut self, ticket: Ticket) {
        self.dispatches += 1;
        self.running += 1;
        let level = &mut self.levels[ticket.level];
        level.running += 1;
        let queue = &mut level.queues[ticket.queue];
        queue.running += 1;
        queue.last_dispatch = self.dispatches;
    }

    /// Whether a level may take another seat: either one of its reserved seats, or a seat that is
    /// not reserved for any other level.
    fn has_seat(&self, level: usize) -> bool {
        let own = &self.levels[level];
        if own.running < own.reserved {
            return self.running < self.seats;
        }
        let limit = own
            .config
            .borrowing_percent
            .map(|percent| own.nominal + own.nominal * percent / 100);
        if limit.is_some_and(|limit| own.running >= limit) {
            return false;
        }
        // Leave enough seats free for the other levels to fill their unused reserved seats.
        let reserved_for_others: usize = self
            .levels
            .iter()
            .enumerate()
            .filter(|(other, _)| *other != level)
            .map(|(_, other)| other.reserved.saturating_sub(other.running))
            .sum();
        self.running + reserved_for_others < self.seats
    }

    /// Picks the queue in the flow's hand that has the fewest waiting requests. In a tie, it picks
    /// the one with the fewest running requests.
    fn shortest_queue(&self, level: usize, flow: u64) -> usize {
        let state = &self.levels[level];
        hand(flow, state.config.queues.max(1), state.config.hand.max(1))
            .min_by_key(|at| {
                let queue = &state.queues[*at];
                (queue.waiting.len(), queue.running)
            })
            .unwrap_or(0)
    }
}

/// A flow's *hand*: the queues that it may use, dealt from its hash like cards from a deck. For
/// example, the hash 9 draws two of four queues as follows:
///
/// ```text
/// deck [0, 1, 2, 3]: position 9 % 4 = 1 is queue 1, and 9 / 4 = 2 is left of the hash
/// deck [0, 2, 3]:    position 2 % 3 = 2 is queue 3
/// ```
fn hand(flow: u64, queues: usize, size: usize) -> impl Iterator<Item = usize> {
    let mut rest_of_hash = flow;
    let mut drawn: Vec<usize> = Vec::with_capacity(size);
    for deck_size in (1..=queues).rev().take(size) {
        let mut card = usize::try_from(rest_of_hash % deck_size as u64).unwrap_or(0);
        rest_of_hash /= deck_size as u64;
        // `card` is an index among the cards that remain, so skip those already drawn.
        let mut sorted = drawn.clone();
        sorted.sort_unstable();
        for taken in sorted {
            if card >= taken {
                card += 1;
            }
        }
        drawn.push(card);
    }
    drawn.into_iter()
}

#[cfg(test)]
mod tests;
