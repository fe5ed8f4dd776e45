//! The state that all reconciles of the ACME controller share, for as long as this server is the
//! leader.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ApiError;
use caravel_controllers::{Action, Cluster, EventRecord, Executor};
use caravel_store::{Epoch, Store};
use jiff::Timestamp;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::config::Config;
use crate::failure::Failure;
use crate::transport::Transport;

/// The name under which the controller writes objects and records events.
pub const IDENTITY: &str = "acme-controller";

pub struct Context {
    pub store: Store,
    pub executor: Arc<dyn Executor>,
    /// This leader's term. Each write carries it, so that the write is refused once there is
    /// another leader.
    pub epoch: Epoch,
    pub events: mpsc::Sender<EventRecord>,
    pub clock: Box<dyn Fn() -> Timestamp + Send + Sync>,
    /// `None` if ACME is not configured.
    pub ca: Option<Ca>,
}

/// The ACME CA: its settings, the connection to it, and the state that its orders share.
pub struct Ca {
    pub config: Config,
    pub transport: Arc<dyn Transport>,
    /// The delay between publishing challenges and asking the CA to validate them. If this is the
    /// cluster's first Ingress, the Ingress proxy starts during this delay. The delay also lets the
    /// forwarding rules for a new port take effect.
    pub validation_delay: Duration,
    /// This lock is held during the account's registration. If a registration failed and the CA
    /// requested a delay, the value is the end of that delay and the failure.
    pub registration: tokio::sync::Mutex<Option<(Instant, Failure)>>,
    pub hosts_being_ordered: Mutex<HashSet<String>>,
}

impl Ca {
    pub fn new(config: Config, transport: Arc<dyn Transport>) -> Self {
        Self {
            config,
            transport,
            validation_delay: Duration::from_secs(3),
            registration: tokio::sync::Mutex::default(),
            hosts_being_ordered: Mutex::default(),
        }
    }
}

impl Context {
    pub fn now(&self) -> Timestamp {
        (self.clock)()
    }

    pub fn cluster(&self) -> Cluster {
        self.store.snapshot().into()
    }

    /// Applies a write, and returns once [`Context::cluster`] shows it.
    pub async fn apply(&self, action: Action) -> Result<(), ApiError> {
        let applied = self.executor.apply(self.epoch, IDENTITY, action).await?;
        let mut revisions = self.store.revisions();
        _ = revisions.wait_for(|seen| *seen >= applied.revision).await;
        Ok(())
    }
}

/// The first 8 bytes of the SHA-256 of `parts`, in hex. Digests are stored, so this function must
/// not change.
pub fn digest<T: AsRef<[u8]>>(parts: impl IntoIterator<Item = T>) -> String {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update(part);
        hash.update([0]);
    }
    hex::encode(&hash.finalize()[..8])
}
