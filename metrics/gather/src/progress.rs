//! Tracks whether the metrics are complete enough to serve. A rate needs two samples, so a new
//! leader has none or only some until it has scraped every node twice.

use parking_lot::Mutex;
use std::collections::BTreeSet;

/// Shared between the gatherer and the handlers that serve its metrics.
#[derive(Default)]
pub struct Progress(Mutex<State>);

#[derive(Default)]
enum State {
    #[default]
    Idle,
    /// These nodes have neither been scraped twice nor failed to respond.
    Beginning(BTreeSet<String>),
    Known,
}

impl Progress {
    /// Whether every node that existed when gathering began has been scraped twice or has failed.
    /// It is false while nothing is gathered.
    #[must_use]
    pub fn is_known(&self) -> bool {
        matches!(&*self.0.lock(), State::Known)
    }

    pub(crate) fn begin(&self, nodes: impl Iterator<Item = String>) {
        *self.0.lock() = State::of(nodes.collect());
    }

    pub(crate) fn settled(&self, node: &str) {
        let mut state = self.0.lock();
        if let State::Beginning(waiting) = &mut *state {
            waiting.remove(node);
            if waiting.is_empty() {
                *state = State::Known;
            }
        }
    }

    pub(crate) fn end(&self) {
        *self.0.lock() = State::Idle;
    }
}

impl State {
    fn of(waiting: BTreeSet<String>) -> Self {
        if waiting.is_empty() {
            Self::Known
        } else {
            Self::Beginning(waiting)
        }
    }
}
