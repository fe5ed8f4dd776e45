//! The handle through which the daemon asks the node agent to stop all pods before the machine
//! shuts down.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

/// A request to stop all pods for a shutdown. It is cheap to clone, and clones share the request.
#[derive(Clone, Debug)]
pub struct Drain {
    /// The total grace period for all pods. If it is zero, stopping the pods is left to the init
    /// system.
    pub grace: Duration,
    pub(crate) requested: CancellationToken,
    /// The task that handles the shutdown holds this lock until it has stopped the pods.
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

    /// Requests the shutdown. Returns when the pods have stopped, or immediately if the node has not started yet.
    pub async fn run(&self) {
        self.requested.cancel();
        drop(self.pending.lock().await);
    }
}
