//! Tracks whether the metrics that the leader gathers from the nodes are complete enough to serve.
//! A rate needs two samples, so a new leader lacks some rates until it has scraped every node
//! twice.

use parking_lot::Mutex;
use std::collections::BTreeSet;

/// Shared between the gatherer and the handlers that serve its metrics.
#[derive(Default)]
pub struct Progress(Mutex<State>);

#[derive(Default)]
enum State {
    /// This server is not gathering metrics.
    #[default]
    Idle,
    /// Gathering has begun, and is waiting for these nodes. A node leaves the set when it has been
    /// scraped twice, or has failed to respond.
    Waiting(BTreeSet<String>),
    Complete,
}

impl Progress {
    /// Whether every node that existed when gathering began has been scraped twice or has failed.
    /// It is false while this server is not gathering metrics.
    #[must_use]
    pub fn is_known(&self) -> bool {
        matches!(&*self.0.lock(), State::Complete)
    }

    pub(crate) fn begin(&self, nodes: impl Iterator<Item = String>) {
        *self.0.lock() = State::waiting_for(nodes.collect());
    }

    pub(crate) fn stop_waiting_for(&self, node: &str) {
        let mut state = self.0.lock();
        if let State::Waiting(waiting) = &mut *state {
            waiting.remove(node);
            if waiting.is_empty() {
                *state = State::Complete;
            }
        }
    }

    pub(crate) fn end(&self) {
        *self.0.lock() = State::Idle;
    }
}

impl State {
    fn waiting_for(waiting: BTreeSet<String>) -> Self {
        if waiting.is_empty() {
            Self::Complete
        } else {
            Self::Waiting(waiting)
        }
    }
}
