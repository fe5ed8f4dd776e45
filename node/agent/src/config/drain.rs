//! How the program asks the node to stop its pods before the machine shuts down.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

/// Cheap to clone; clones share the request.
#[derive(Clone, Debug)]
pub struct Drain {
    /// The time that all pods have together. Zero leaves them to the init system.
    pub grace: Duration,
    pub(crate) requested: CancellationToken,
    /// Locked while a daemon has pods that it would stop.
    pub(crate) pending: Arc<Mutex<()>>,
}

impl Drain {
    pub fn new(grace: Duration) -> Self {
        Self {
            grace,
            requested: CancellationToken::new(),
            pending: Arc::default(),
        }
    }

    pub fn is_requested(&self) -> bool {
        self.requested.is_cancelled()
    }

    /// Returns when the pods have stopped, or at once if the node has not started yet.
    pub async fn run(&self) {
        self.requested.cancel();
        drop(self.pending.lock().await);
    }
}
