//! Runs on the leader, and scrapes every node's metrics every 15 seconds, over one persistent
//! connection per node.
//!
//! A *round* scrapes all metrics endpoints of one node, and passes each response to the endpoint's
//! [`EndpointHandler`]. An *extra round* runs outside the schedule, when new data is needed at
//! once. Each node has its own task, so a dead or slow node delays no other, and the rounds of all
//! nodes begin within a few seconds of each other.
//!
//! The duration of a round, the size of a response and the number of responses that are processed
//! at once are all limited.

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
mod unreadable;

pub use caravel_tunnel::{Dialer, Node};
pub use listener::{AfterRound, Listener};
pub use progress::Progress;
pub use schedule::PERIOD;
pub use unreadable::Unreadable;

/// The timeout of a round, from connecting to reading the last response.
const ROUND_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the list of nodes is refreshed.
const NODE_LIST_PERIOD: Duration = Duration::from_secs(2);
/// How many responses are read and processed at once. A request whose response has not begun to
/// arrive does not count.
const MAX_CONCURRENT_READS: usize = 32;

/// A node's response.
#[derive(Clone, Debug)]
pub struct Answer {
    pub body: Bytes,
    /// When the request was sent. The node sampled its data between `sent_at` and `received_at`.
    pub sent_at: Instant,
    /// When the response began to arrive.
    pub received_at: Instant,
}

/// The handler of an endpoint that every round scrapes from every node. The methods must be quick,
/// since only a few responses are processed at once.
pub trait EndpointHandler: Send + Sync + 'static {
    /// The endpoint's path, such as `/metrics/resource`.
    fn path(&self) -> &str;

    /// The body of the request. An empty body means `GET`, and any other body means `POST`.
    fn request_body(&self, _node: &str) -> Bytes {
        Bytes::new()
    }

    /// Whether the endpoint is also scraped in extra rounds.
    fn is_in_extra_rounds(&self) -> bool {
        false
    }

    /// The size limit of a response, in bytes.
    fn max_response_bytes(&self) -> usize;

    /// Consumes a node's response.
    ///
    /// # Errors
    /// The response is invalid. The node is then treated as if it had not responded.
    fn consume_response(&self, node: &str, answer: Answer) -> Result<(), Unreadable>;

    /// Called if the node did not respond, or not completely. The node's earlier data may remain
    /// valid for a while.
    fn missed(&self, node: &str);

    /// Called when the node is deleted, or this server stops gathering.
    fn forget(&self, node: &str);
}

/// The gatherer's configuration.
pub struct Gatherer {
    pub handlers: Vec<Arc<dyn EndpointHandler>>,
    pub dialer: Dialer,
    pub progress: Arc<Progress>,
    /// Notify this to start an extra round on all nodes, such as when a query needs new series.
    pub extra_round: Arc<Notify>,
    /// The long poll by which nodes report changes in load between rounds, if there is one.
    pub listener: Option<Arc<dyn Listener>>,
}

impl Gatherer {
    /// Gathers until the future is dropped, and then tells the handlers to forget all nodes.
    /// `nodes` returns the current nodes, and is called often.
    pub async fn run(self, nodes: impl FnMut() -> Vec<Node> + Send) -> Infallible {
        scrapers::gather(self, nodes).await
    }
}
