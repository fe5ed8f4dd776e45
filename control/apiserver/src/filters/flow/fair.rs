//! Who runs and who waits: seats shared among levels by their shares, and within a level among flows.
//!
//! Pure: no clock, no task. Follows the spirit of KEP-1040 (fair queuing for API requests): a level always has the seats that it
//! does not lend; what is left goes to the level that uses the least of its nominal share, and in it to the queue with the fewest
//! requests running. A flow may wait in a few queues of many (shuffle sharding), so that one that floods cannot close a level to
//! the others. Nothing here is unbounded: the configuration limits queues, their length and the seats.

use std::borrow::Cow;
use std::collections::VecDeque;

/// How requests of one priority are run: a share of the server's seats, and the queues for those that must wait.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Level {
    pub name: Cow<'static, str>,
    /// `nominalConcurrencyShares`: its part of all seats, in proportion to the others'.
    pub shares: usize,
    /// `lendablePercent`: how much of that others may use while this level does not.
    pub lendable_percent: usize,
    /// `borrowingLimitPercent`: how much more than its part it may use.
    pub borrowing_percent: Option<usize>,
    /// 0: nobody waits.
    pub queues: usize,
    /// How many of the queues one flow may fill.
    pub hand: usize,
    /// Requests that wait in one queue.
    pub queue_length: usize,
}

/// Why a request is refused at once; the words of upstream's metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refused {
    /// Every queue that its flow may use is full.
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

/// Where a request runs or waits: a level and a queue of it, by position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ticket {
    pub level: usize,
    pub queue: usize,
}

/// What becomes of a request that arrives.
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
    /// When a request of it was last let in: ties go to who waited longest for a turn.
    turn: u64,
}

#[derive(Debug)]
struct Seats<T> {
    of: Level,
    /// Seats by its share.
    nominal: usize,
    /// Seats that nobody else gets.
    kept: usize,
    running: usize,
    waiting: usize,
    queues: Vec<Queue<T>>,
}

/// All seats of a server, by priority level. `T` represents a queued request.
#[derive(Debug)]
pub(crate) struct SeatPool<T> {
    seats: usize,
    running: usize,
    turns: u64,
    numbers: u64,
    levels: Vec<Seats<T>>,
}

impl<T> SeatPool<T> {
    pub(crate) fn new(levels: &[Level], seats: usize) -> Self {
        let mut pool = Self {
            seats,
            running: 0,
            turns: 0,
            numbers: 0,
            levels: Vec::new(),
        };
        pool.configure(levels);
        pool
    }

    /// Changes the levels while requests run and wait. Their tickets stay valid: a removed level keeps its position, and
    /// borrows seats, until it is idle.
    pub(crate) fn configure(&mut self, levels: &[Level]) {
        let is_removed = |seats: &Seats<T>| levels.iter().all(|level| level.name != seats.of.name);
        for seats in self.levels.iter_mut().filter(|seats| is_removed(seats)) {
            (seats.nominal, seats.kept, seats.of.borrowing_percent) = (0, 0, None);
        }
        let all = levels
            .iter()
            .map(|level| level.shares)
            .sum::<usize>()
            .max(1);
        for of in levels {
            let idle = || {
                self.levels
                    .iter()
                    .position(|seats| seats.running + seats.waiting == 0 && is_removed(seats))
            };
            let at = self
                .position(&of.name)
                .or_else(idle)
                .unwrap_or(self.levels.len());
            if at == self.levels.len() {
                self.levels.push(Seats {
                    of: Level::default(),
                    nominal: 0,
                    kept: 0,
                    running: 0,
                    waiting: 0,
                    queues: Vec::new(),
                });
            }
            let seats = &mut self.levels[at];
            seats.of.clone_from(of);
            seats.nominal = (self.seats * of.shares).div_ceil(all);
            // Rounded down, so that what all keep is never more than there is.
            seats.kept = (self.seats * of.shares / all) * (100 - of.lendable_percent) / 100;
            let queues = seats.queues.len().max(of.queues).max(1);
            seats.queues.resize_with(queues, || Queue {
                waiting: VecDeque::new(),
                running: 0,
                turn: 0,
            });
        }
    }

    pub(crate) fn position(&self, level: &str) -> Option<usize> {
        self.levels.iter().position(|seats| seats.of.name == level)
    }

    /// Seats of a level by its share.
    pub(crate) fn nominal(&self, level: usize) -> usize {
        self.levels[level].nominal
    }

    /// A number that nobody else has, to tell who waits apart.
    pub(crate) fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    /// A request of a flow comes to a level. One that `continues` a list finds queues twice as long, so that under overload the
    /// lists that have begun end before their tokens expire, instead of all lists advancing too slowly.
    pub(crate) fn arrive(&mut self, level: usize, flow: u64, continues: bool) -> Arrival {
        let queue = self.shortest(level, flow);
        let place = Ticket { level, queue };
        let seats = &self.levels[level];
        // Nobody overtakes: who waits in the level comes first.
        if seats.waiting == 0 && self.has_seat(level) {
            self.sit(place);
            return Arrival::Runs(place);
        }
        if seats.of.queues == 0 {
            return Arrival::Refused(Refused::ConcurrencyLimit);
        }
        let limit = seats.of.queue_length * if continues { 2 } else { 1 };
        if seats.queues[queue].waiting.len() >= limit {
            return Arrival::Refused(Refused::QueueFull);
        }
        Arrival::Waits(place)
    }

    /// What [`arrive`](Self::arrive) sent to wait does.
    pub(crate) fn wait(&mut self, place: Ticket, who: T) {
        let level = &mut self.levels[place.level];
        level.queues[place.queue].waiting.push_back(who);
        level.waiting += 1;
    }

    /// A request that ran has ended. [`next`](Self::next) then says who may run.
    pub(crate) fn leave(&mut self, place: Ticket) {
        let level = &mut self.levels[place.level];
        level.running = level.running.saturating_sub(1);
        let queue = &mut level.queues[place.queue];
        queue.running = queue.running.saturating_sub(1);
        self.running = self.running.saturating_sub(1);
    }

    /// A request that waits gives up. False where it does not wait (any more).
    pub(crate) fn give_up(&mut self, place: Ticket, is: impl Fn(&T) -> bool) -> bool {
        let level = &mut self.levels[place.level];
        let waiting = &mut level.queues[place.queue].waiting;
        let Some(at) = waiting.iter().position(is) else {
            return false;
        };
        waiting.remove(at);
        level.waiting -= 1;
        true
    }

    /// Lets in the next who waits, if there is a seat for it.
    pub(crate) fn next(&mut self) -> Option<(Ticket, T)> {
        let level = (0..self.levels.len())
            .filter(|level| self.levels[*level].waiting > 0 && self.has_seat(*level))
            .min_by_key(|level| {
                let level = &self.levels[*level];
                level.running * 1_000_000 / level.nominal.max(1)
            })?;
        let (queue, _) = self.levels[level]
            .queues
            .iter()
            .enumerate()
            .filter(|(_, queue)| !queue.waiting.is_empty())
            .min_by_key(|(_, queue)| (queue.running, queue.turn))?;
        let who = self.levels[level].queues[queue].waiting.pop_front()?;
        self.levels[level].waiting -= 1;
        let place = Ticket { level, queue };
        self.sit(place);
        Some((place, who))
    }

    fn sit(&mut self, place: Ticket) {
        self.turns += 1;
        self.running += 1;
        let level = &mut self.levels[place.level];
        level.running += 1;
        let queue = &mut level.queues[place.queue];
        queue.running += 1;
        queue.turn = self.turns;
    }

    /// A level may always use what it keeps; beyond that, what the others do not keep for themselves.
    fn has_seat(&self, level: usize) -> bool {
        let own = &self.levels[level];
        if own.running < own.kept {
            return self.running < self.seats;
        }
        let limit = own
            .of
            .borrowing_percent
            .map(|percent| own.nominal + own.nominal * percent / 100);
        if limit.is_some_and(|limit| own.running >= limit) {
            return false;
        }
        let reserved: usize = self
            .levels
            .iter()
            .enumerate()
            .filter(|(other, _)| *other != level)
            .map(|(_, other)| other.kept.saturating_sub(other.running))
            .sum();
        self.running + reserved < self.seats
    }

    /// The queue of the flow's hand with the fewest waiting, then running.
    fn shortest(&self, level: usize, flow: u64) -> usize {
        let seats = &self.levels[level];
        hand(flow, seats.of.queues.max(1), seats.of.hand.max(1))
            .min_by_key(|at| {
                let queue = &seats.queues[*at];
                (queue.waiting.len(), queue.running)
            })
            .unwrap_or(0)
    }
}

/// The queues that a flow may use: drawn from its hash, without replacement.
fn hand(flow: u64, queues: usize, size: usize) -> impl Iterator<Item = usize> {
    let mut left = flow;
    let mut drawn: Vec<usize> = Vec::with_capacity(size);
    for deck in (1..=queues).rev().take(size) {
        let mut card = usize::try_from(left % deck as u64).unwrap_or(0);
        left /= deck as u64;
        // The card counts only those that are still in the deck.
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
