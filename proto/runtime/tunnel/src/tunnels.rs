//! A server's tunnels, by node. A *tunnel* is an HTTP/2 connection that a node has opened. A server
//! that cannot reach the node directly connects to the node's API through the tunnel.
//!
//! `Reservation::run` takes a node's `Entry` through these states:
//!
//! ```text
//! no entry --tunnel opens--> open --tunnel fails--> failed --15 s pass--> no entry
//! ```
//!
//! A new tunnel of the node replaces the entry in any state. An entry is removed at once if its
//! tunnel is revoked by the caller of `run`, or is no longer needed (`retire`).

use crate::Io;
use crate::multiplex::{self, Sender};
use crate::spawn::Tasks;
use caravel_host::memory;
use caravel_host::shares::{OverShare, Permit, Pool};
use std::collections::HashMap;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The memory of one tunnel, including the two streams on which the node's metrics are scraped.
const TUNNEL_BYTES: usize = 256 << 10;
/// After a tunnel has failed, new connections to the node wait this long for a new tunnel. They
/// then try to reach the node directly.
const RECONNECT_WAIT: Duration = Duration::from_secs(15);

#[derive(Clone)]
pub(crate) struct Entry {
    pub id: u64,
    /// Opens streams in the tunnel. It is `None` after a failure, while the node is expected to
    /// reconnect.
    pub sender: Option<Sender>,
    /// Cancelling this token stops the tunnel's tasks, which closes the tunnel.
    close: CancellationToken,
}

/// Whether an entry stays in the map after `Tunnels::update`.
#[derive(Clone, Copy, PartialEq)]
enum Retention {
    Keep,
    Remove,
}

/// Callers compare this value to detect that an entry has changed.
pub(crate) fn id_and_is_open(entry: Option<&Entry>) -> Option<(u64, bool)> {
    entry.map(|entry| (entry.id, entry.sender.is_some()))
}

#[derive(Clone)]
pub(crate) struct Tunnels {
    entries: watch::Sender<HashMap<String, Entry>>,
    /// Limits the number of tunnels. Each tunnel holds one permit, under its node's name.
    pool: Pool<String>,
}

impl Tunnels {
    pub fn new() -> Self {
        Self {
            entries: watch::Sender::default(),
            pool: Pool::sized_by(|| memory::CONNECTIONS.bytes() / TUNNEL_BYTES),
        }
    }

    pub fn get(&self, node: &str) -> Option<Entry> {
        self.entries.borrow().get(node).cloned()
    }

    /// Waits until the node's entry differs from `from`, which is a result of `id_and_is_open`.
    pub async fn changed(&self, node: &str, from: Option<(u64, bool)>) {
        let mut entries = self.entries.subscribe();
        // `self` holds the sender, so this cannot fail.
        let _ = entries
            .wait_for(|all| id_and_is_open(all.get(node)) != from)
            .await;
    }

    /// Stops opening streams on the node's tunnel, which closes once its last stream has ended.
    pub fn retire(&self, node: &str) {
        self.entries
            .send_if_modified(|all| all.remove(node).is_some());
    }

    /// Reserves memory for a tunnel. If the pool later revokes the permit, the tunnel is closed.
    pub fn reserve(&self, node: &str, id: u64) -> Result<Reservation, OverShare> {
        let tasks = Tasks::default();
        let close = tasks.close.clone();
        Ok(Reservation {
            permit: self.pool.take_cancelling(node.to_owned(), 1, close)?,
            tunnels: self.clone(),
            node: node.to_owned(),
            id,
            tasks,
        })
    }

    /// Calls `edit` on the node's entry, and removes the entry if `edit` says so. Returns
    /// whether the entry belongs to tunnel `id`, and does nothing if it does not.
    fn update(&self, node: &str, id: u64, edit: impl FnOnce(&mut Entry) -> Retention) -> bool {
        self.entries.send_if_modified(|all| {
            let Some(entry) = all.get_mut(node).filter(|entry| entry.id == id) else {
                return false;
            };
            if edit(entry) == Retention::Remove {
                all.remove(node);
            }
            true
        })
    }
}

/// A reserved slot for one tunnel in the server's memory budget.
pub struct Reservation {
    tunnels: Tunnels,
    node: String,
    id: u64,
    tasks: Tasks,
    permit: Permit<String>,
}

impl Reservation {
    /// Serves `io` as the node's tunnel, replacing any other, until it closes or `revoked`
    /// completes.
    pub async fn run(self, io: impl Io, revoked: impl Future<Output = ()>) {
        let Self {
            tunnels,
            node,
            id,
            tasks,
            permit,
        } = self;
        let close_on_drop = tasks.close.clone().drop_guard();
        let Ok(sender) = multiplex::connect(io, &tasks).await else {
            return;
        };
        let entry = Entry {
            id,
            sender: Some(sender),
            close: tasks.close.clone(),
        };
        tunnels.entries.send_modify(|all| {
            if let Some(old) = all.insert(node.clone(), entry) {
                old.close.cancel();
            }
        });
        tracing::info!(node, "the node is reached through its tunnel");
        let retention = tokio::select! {
            () = tasks.finished() => Retention::Keep,
            () = revoked => Retention::Remove,
        };
        drop(close_on_drop);
        drop(permit);
        // Mark the entry as failed, or remove it if the tunnel was revoked. `is_current` is false
        // if the entry has been replaced or retired in the meantime.
        let is_current = tunnels.update(&node, id, |entry| {
            entry.sender = None;
            retention
        });
        if is_current {
            tracing::info!(node, "the node's tunnel has closed");
            tokio::time::sleep(RECONNECT_WAIT).await;
            // Remove the entry, unless the node has reconnected.
            tunnels.update(&node, id, |entry| match entry.sender {
                Some(_) => Retention::Keep,
                None => Retention::Remove,
            });
        }
    }
}
