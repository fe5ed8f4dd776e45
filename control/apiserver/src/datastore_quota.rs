//! Refuses writes that would make the stored objects outgrow the servers' memory (ADR 73).
//!
//! The server that receives a write decides before it proposes it, so every release applies the log alike.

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

/// What an administrator does about a full datastore.
pub const REMEDY: &str = "delete objects that are not needed, or give the servers more memory and raise datastore-quota if it is set";

/// Admits everything until it has a limit.
#[derive(Default)]
pub struct DatastoreQuota(Mutex<Ledger>);

/// The admitted growth that this server's state does not show yet.
#[derive(Default)]
struct Ledger {
    limit: Option<Limit>,
    total: u64,
    namespaces: HashMap<String, u64>,
    /// The leader acknowledges a write before a follower has applied it.
    committed: VecDeque<(Revision, Growth)>,
}

impl Ledger {
    fn release(&mut self, growth: &Growth) {
        self.total -= growth.bytes;
        match self.namespaces.get_mut(&growth.namespace) {
            Some(bytes) if *bytes > growth.bytes => *bytes -= growth.bytes,
            _ => _ = self.namespaces.remove(&growth.namespace),
        }
    }

    fn release_applied(&mut self, applied: Revision) {
        while self
            .committed
            .front()
            .is_some_and(|(revision, _)| *revision <= applied)
            && let Some((_, growth)) = self.committed.pop_front()
        {
            self.release(&growth);
        }
    }
}

/// The space of a write in flight. Dropping it releases the space.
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

    /// Fails with 507 if the write does not fit, and with 429 if that depends on the writes in flight.
    pub(crate) fn reserve(
        &self,
        txn: &Txn,
        author: Author,
        current: impl Fn() -> Snapshot,
    ) -> Result<Reservation<'_>, ApiError> {
        let growth = Growth::of(txn, author, &current());
        if let Some(growth) = &growth {
            let mut ledger = self.0.lock();
            // An earlier snapshot could lack writes that another thread has released since.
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
    let own = snapshot.usage().of(&growth.namespace);
    let total = snapshot.usage().total();
    let largest = || snapshot.usage().largest().map_or(0, |(_, bytes)| bytes);
    let fits = |own, total| {
        limit.allows(
            growth.priority,
            own + growth.bytes,
            total + growth.bytes,
            largest,
        )
    };
    if !fits(own, total) {
        return Err(ApiError::insufficient_storage(format!(
            "the datastore has no room for more {}: they take {:.1} MiB, and the quota of {} MiB is {} % used. To make room, {REMEDY}",
            objects_of(&growth.namespace),
            own as f64 / f64::from(1 << 20),
            limit.bytes >> 20,
            limit.percent(total),
        )));
    }
    // Every other server may have as much in flight as this one.
    let own_pending = ledger.namespaces.get(&growth.namespace).unwrap_or(&0);
    if !fits(
        own + own_pending * limit.servers,
        total + ledger.total * limit.servers,
    ) {
        return Err(ApiError::too_many_requests(
            "The writes in flight may fill the datastore, please try again later.",
            1,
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
