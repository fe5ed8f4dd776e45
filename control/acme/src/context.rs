//! What all reconciles under one leader share.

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

/// Of its writes and events.
pub const IDENTITY: &str = "acme-controller";

pub struct Context {
    pub store: Store,
    pub executor: Arc<dyn Executor>,
    pub epoch: Epoch,
    pub events: mpsc::Sender<EventRecord>,
    pub clock: Box<dyn Fn() -> Timestamp + Send + Sync>,
    /// `None` without an account.
    pub ca: Option<Ca>,
}

pub struct Ca {
    pub config: Config,
    pub transport: Arc<dyn Transport>,
    /// Before validation: for the proxy of a first Ingress to start, and for a new port's rules.
    pub settle: Duration,
    /// Held while the account is written. Its value is a refusal to register, and when that expires.
    pub registration: tokio::sync::Mutex<Option<(Instant, Failure)>>,
    /// The hosts of running orders.
    pub ordering: Mutex<HashSet<String>>,
}

impl Ca {
    pub fn new(config: Config, transport: Arc<dyn Transport>) -> Self {
        Self {
            config,
            transport,
            settle: Duration::from_secs(3),
            registration: tokio::sync::Mutex::default(),
            ordering: Mutex::default(),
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

    /// Returns once [`Context::cluster`] shows the write.
    pub async fn apply(&self, action: Action) -> Result<(), ApiError> {
        let applied = self.executor.apply(self.epoch, IDENTITY, action).await?;
        let mut revisions = self.store.revisions();
        _ = revisions.wait_for(|seen| *seen >= applied.revision).await;
        Ok(())
    }
}

/// Part of the stored formats.
pub fn digest<T: AsRef<[u8]>>(parts: impl IntoIterator<Item = T>) -> String {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update(part);
        hash.update([0]);
    }
    hex::encode(&hash.finalize()[..8])
}
