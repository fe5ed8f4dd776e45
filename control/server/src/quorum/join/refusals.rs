//! Warnings about nodes whose certificate renewal this server refuses. Such a node may be unable to
//! authenticate, so it cannot be relied on to report the problem itself.

use caravel_exporter::warnings::Warning;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The maximum number of nodes with a warning. For further nodes, the refusal is only logged.
const MAX_NODES: usize = 20;
/// How long a warning stays. This is longer than a node's interval between renewal attempts.
const WARNING_LIFETIME: Duration = Duration::from_secs(90);

/// The warning for each node, with the time of the last refusal. A warning is exported for as long
/// as its value exists.
#[derive(Default)]
pub(crate) struct Refusals(Mutex<BTreeMap<String, (Instant, Warning)>>);

impl Refusals {
    /// Raises a warning. Call this only for a request that has presented a certificate of `node`.
    pub(super) fn record(&self, node: &str, cause: &str, remedy: &str) {
        let message = format!("the certificates of node {node} are not renewed: {cause}");
        let mut listed = self.0.lock();
        if listed.remove(node).is_none() {
            tracing::warn!("{message}: {remedy}");
        }
        if listed.len() < MAX_NODES {
            listed.insert(
                node.to_owned(),
                (Instant::now(), Warning::problem(message, remedy)),
            );
        }
    }

    pub(super) fn clear(&self, node: &str) {
        self.0.lock().remove(node);
    }

    pub(crate) fn expire(&self) {
        self.0
            .lock()
            .retain(|_, (at, _)| at.elapsed() < WARNING_LIFETIME);
    }
}
