//! Asks every node for its metrics, every 15 seconds, over one connection each that stays open.
//!
//! Each node has a task of its own, so that one that is dead or slow holds up only itself; all are asked close together. What is
//! asked for, and who takes the answers, are [`Reading`]s: all of them in one round, on one connection. Everything is bounded: the
//! time of a round, the length of an answer, and how many answers are read at one time.

use bytes::Bytes;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

mod connection;
mod listener;
mod progress;
mod schedule;
mod scrapers;

pub use caravel_tunnel::{Dialer, Node};
pub use listener::{AfterRound, Listener};
pub use progress::Progress;
pub use schedule::PERIOD;

/// Connecting, asking and reading, for all readings together.
const WITHIN: Duration = Duration::from_secs(5);
/// How often the list of nodes is looked at.
const LOOK: Duration = Duration::from_secs(2);
/// Answers that are read and worked on at one time. Waiting for a node takes no place.
const READ_AT_ONCE: usize = 32;

/// A node's answer.
#[derive(Clone, Debug)]
pub struct Answer {
    pub body: Bytes,
    /// Before it was asked and when its answer had begun to arrive: what it tells is from in between.
    pub asked: Instant,
    pub heard: Instant,
}

/// A page that every round reads from every node, and who takes it. Calls are quick: they hold one of few places.
pub trait Reading: Send + Sync + 'static {
    /// `/metrics/resource`
    fn path(&self) -> &str;

    /// What is sent along. A page that needs nothing is asked for by `GET`, others by `POST`.
    fn question(&self, _node: &str) -> Bytes {
        Bytes::new()
    }

    /// Whether it is read out of turn, too, when [`Gatherer::hurry`] says so.
    fn hurries(&self) -> bool {
        false
    }

    /// The longest answer that is read, in bytes.
    fn most(&self) -> usize;

    /// # Errors
    /// What is wrong with an answer that cannot be used; the node counts as one that did not answer.
    fn take(&self, node: &str, answer: Answer) -> Result<(), Unreadable>;

    /// The node did not answer, or not in full. What it told before may still be good for a while.
    fn missed(&self, node: &str);

    /// The node is gone, or this server no longer gathers.
    fn forget(&self, node: &str);
}

/// Why an answer was of no use.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unreadable(pub String);

/// What is gathered, and how.
pub struct Gatherer {
    pub readings: Vec<Arc<dyn Reading>>,
    pub dialer: Dialer,
    pub progress: Arc<Progress>,
    /// Somebody waits for what nodes were not asked for before.
    pub hurry: Arc<Notify>,
    pub listener: Option<Arc<dyn Listener>>,
}

impl Gatherer {
    /// Gathers until it is dropped, and then forgets everything. `nodes` gives the nodes that there are now, and is called often.
    pub async fn run(self, nodes: impl FnMut() -> Vec<Node> + Send) -> Infallible {
        scrapers::gather(self, nodes).await
    }
}
