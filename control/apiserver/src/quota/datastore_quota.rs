//! Refuses writes that would make the stored objects outgrow the servers' memory (ADR 73).
//!
//! The server that receives a write checks the quota before it proposes the write to Raft. The
//! check is thus not part of applying the Raft log, so its rules may change between releases
//! without making replicas diverge.
//!
//! A write's *growth* is the number of bytes that it adds. An admitted write holds a *reservation*
//! for its growth. This server's *ledger* counts the reservation until the server's own snapshot
//! includes the write:
//!
//! ```text
//! reserve      ledger += growth     507 if the stored objects leave no room
//! commit       the reservation is kept until this server has applied the write
//! applied      ledger -= growth     the snapshot's usage now includes the write
//! ```

mod growth;
mod limit;
#[cfg(test)]
mod tests;

pub(crate) use growth::Author;
pub use limit::Limit;

use caravel_api::{ApiError, Revision};
use caravel_store::{Snapshot, Txn};
use growth::Growth;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};

/// The advice to an administrator whose datastore is full.
pub const REMEDY: &str = "delete objects that are not needed, or give the servers more memory and raise datastore-quota if it is set";

/// The datastore quota of one server. It admits every write until a limit is set.
#[derive(Default)]
pub struct DatastoreQuota(Mutex<Ledger>);

/// The growth that was admitted, but that this server's snapshot does not include yet.
#[derive(Default)]
struct Ledger {
    limit: Option<Limit>,
    /// The reserved bytes of all namespaces together.
    total: u64,
    /// The reserved bytes of each namespace.
    namespaces: HashMap<String, u64>,
    /// The writes that are committed, but not applied on this server yet. There can be such writes,
    /// because the leader acknowledges a write before a follower has applied it.
    committed: VecDeque<(Revision, Growth)>,
}

impl Ledger {
    fn release(&mut self, growth: &Growth) {
        self.total -= growth.bytes;
        match self.namespaces.get_mut(&growth.namespace) {
            Some(bytes) if *bytes > growth.bytes => *bytes -= growth.bytes,
            _ => {
                self.namespaces.remove(&growth.namespace);
            }
        }
    }

    fn release_applied(&mut self, applied: Revision) {
        while let Some((_, growth)) = self
            .committed
            .pop_front_if(|(revision, _)| *revision <= applied)
        {
            self.release(&growth);
        }
    }
}

/// The space reserved for a write in flight. Dropping it releases the space.
pub(crate) struct Reservation<'a> {
    quota: &'a DatastoreQuota,
    growth: Option<Growth>,
}

impl Reservation<'_> {
    /// Keeps the space until this server has applied `revision`.
    pub(crate) fn keep_until(mut self, revision: Revision) {
        if let Some(growth) = self.growth.take() {
            self.quota.0.lock().committed.push_back((revision, growth));
        }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        if let Some(growth) = &self.growth {
            self.quota.0.lock().release(growth);
        }
    }
}

impl DatastoreQuota {
    pub fn set(&self, limit: Limit) {
        self.0.lock().limit = Some(limit);
    }

    /// Reserves space for a transaction. Fails with 507 if it does not fit, and with 429 if it
    /// would not fit once the writes in flight have committed. `author`, the write's origin,
    /// affects its priority. `current` returns this server's latest snapshot.
    pub(crate) fn reserve(
        &self,
        txn: &Txn,
        author: Author,
        current: impl Fn() -> Snapshot,
    ) -> Result<Reservation<'_>, ApiError> {
        let growth = Growth::of(txn, author, &current());
        if let Some(growth) = &growth {
            let mut ledger = self.0.lock();
            // The snapshot is taken under the lock. An earlier snapshot could lack writes whose
            // reservations another thread has released since.
            let snapshot = current();
            ledger.release_applied(snapshot.revision());
            check(&ledger, growth, &snapshot)?;
            ledger.total += growth.bytes;
            *ledger
                .namespaces
                .entry(growth.namespace.clone())
                .or_default() += growth.bytes;
        }
        Ok(Reservation {
            quota: self,
            growth,
        })
    }
}

fn check(ledger: &Ledger, growth: &Growth, snapshot: &Snapshot) -> Result<(), ApiError> {
    let Some(limit) = ledger.limit else {
        return Ok(());
    };
    let in_namespace = snapshot.usage().of(&growth.namespace);
    let total = snapshot.usage().total();
    // The size of the largest namespace, which matters only when the quota is nearly used up.
    let largest = || snapshot.usage().largest().map_or(0, |(_, bytes)| bytes);
    let fits = |in_namespace, total| {
        limit.allows(
            growth.priority,
            in_namespace + growth.bytes,
            total + growth.bytes,
            largest,
        )
    };
    if !fits(in_namespace, total) {
        return Err(ApiError::insufficient_storage(format!(
            "the datastore has no room for more {}: they take {:.1} MiB, and the quota of {} MiB is {} % used. To make room, {REMEDY}",
            objects_of(&growth.namespace),
            in_namespace as f64 / f64::from(1 << 20),
            limit.bytes >> 20,
            limit.percent(total),
        )));
    }
    // This server cannot see the reservations of other servers, so it assumes that all servers have
    // the same reservations as its own.
    let pending_in_namespace = ledger.namespaces.get(&growth.namespace).unwrap_or(&0);
    if !fits(
        in_namespace + pending_in_namespace * limit.servers,
        total + ledger.total * limit.servers,
    ) {
        let retry_after_seconds = 1;
        return Err(ApiError::too_many_requests(
            "The writes in flight may fill the datastore, please try again later.",
            retry_after_seconds,
        ));
    }
    Ok(())
}

/// Names the objects of a namespace in a message.
#[must_use]
pub fn objects_of(namespace: &str) -> String {
    if namespace.is_empty() {
        "cluster-scoped objects".to_owned()
    } else {
        format!("objects in namespace {namespace}")
    }
}
