//! Maintains the *datastore quota*, the limit on the total bytes of stored objects (ADR 73).
//!
//! Every server keeps all objects in memory, so each server derives its own quota from its memory,
//! and publishes the quota in the datastore. All servers enforce the smallest quota of any voter,
//! and warn before that quota is reached.
//!
//! A cluster may already be large when a quota takes effect. Its usage at that time is the
//! *baseline*. So that controllers keep working, important writes are admitted up to a *ceiling*:
//! the quota or 5/4 of the baseline, whichever is more. The quota 160 with the baseline 200 has the
//! ceiling 250.

use crate::config::ServerConfig;
use anyhow::Result;
use caravel_api::{Encoded, Key};
use caravel_apiserver::ApiServer;
use caravel_apiserver::datastore_quota::{Limit, REMEDY, objects_of};
use caravel_exporter::Registry;
use caravel_exporter::prometheus::Gauge;
use caravel_exporter::warnings::Warning;
use caravel_host::memory::STORED_OBJECTS;
use caravel_store::{Change, Expect, MAX_OBJECT, Snapshot, Txn};
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(2);
/// The percentage of the quota at which a warning is raised. No write is refused below 80 %.
const WARN_PERCENT: u64 = 60;

pub(crate) struct QuotaMonitor {
    api: Arc<ApiServer>,
    /// The setting `datastore-quota`, which replaces the quota that is derived from the memory.
    configured_quota: Option<u64>,
    quota: Gauge,
    used: Gauge,
    warning: Option<Warning>,
}

impl QuotaMonitor {
    /// Creates the monitor. The quota is already enforced when this returns.
    pub fn new(api: Arc<ApiServer>, config: &ServerConfig, registry: &Registry) -> Result<Self> {
        let gauge = |name: &str, help: &str| {
            let gauge = Gauge::new(name, help)?;
            registry.register(gauge.clone())?;
            anyhow::Ok(gauge)
        };
        let mut monitor = Self {
            api,
            configured_quota: config.datastore_quota,
            quota: gauge(
                "caravel_store_quota_bytes",
                "The datastore quota of the smallest voter.",
            )?,
            used: gauge(
                "caravel_store_quota_used_bytes",
                "Estimated memory of all stored objects.",
            )?,
            warning: None,
        };
        monitor.apply();
        Ok(monitor)
    }

    pub async fn run(&mut self) {
        loop {
            let unpublished = self.apply();
            if let Some(record) = unpublished
                && let Err(error) = self.publish(record).await
            {
                tracing::debug!(%error, "this server's datastore quota is not stored yet");
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Enforces the smallest quota. Returns this server's record if it differs from the stored one.
    fn apply(&mut self) -> Option<Record> {
        let store = self.api.store();
        let snapshot = store.snapshot();
        let server = store.identity().node;
        let used = snapshot.usage().total();
        // Round to whole MiB, since a machine's memory differs a little from boot to boot.
        let default = (STORED_OBJECTS.bytes() as u64).next_multiple_of(1 << 20);
        let stored = Record::load(&snapshot, server);
        let allowed_quotas = match self.configured_quota {
            Some(bytes) => bytes..=bytes,
            // The default is 25 % of the memory, and existing data can raise it to 40 %.
            None => default..=default / 5 * 8,
        };
        let own = Record::next(stored, allowed_quotas, used);
        let mut others = store.status().voters;
        others.retain(|voter| *voter != server);
        let limit = smallest_limit(own, &others, &snapshot);
        self.api.datastore_quota.set(limit);
        self.quota.set(limit.bytes as f64);
        self.used.set(used as f64);
        let previous = std::mem::replace(&mut self.warning, warning(limit, &snapshot));
        if previous.is_none() && self.warning.is_some() {
            tracing::warn!(
                "the datastore's quota is {} % used: {REMEDY}",
                limit.percent(used)
            );
        }
        (stored != Some(own)).then_some(own)
    }

    async fn publish(&self, record: Record) -> Result<()> {
        let _stall_guard = caravel_supervisor::busy();
        let store = self.api.store();
        let put = Change::Put {
            key: Record::key(store.identity().node),
            expect: Expect::Any,
            object: record.encode()?,
        };
        store.commit(Txn::new().with(put)).await?;
        Ok(())
    }
}

/// One server's quota, as it is stored in the datastore. A server of release 0.4.0 has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Record {
    bytes: u64,
    /// The baseline, or 0 if the usage was well below the quota. It is stored, because otherwise
    /// each restart would raise the ceiling.
    baseline: u64,
}

impl Record {
    fn key(server: u64) -> Key {
        Key::from(format!("/registry/caravel/quotas/{server:020}"))
    }

    fn load(snapshot: &Snapshot, server: u64) -> Option<Self> {
        serde_json::from_slice(&snapshot.entry(&Self::key(server))?.json).ok()
    }

    fn encode(self) -> Result<Encoded> {
        let mut json = serde_json::to_value(self)?;
        json["metadata"] = serde_json::json!({});
        Ok(Encoded::new(json.to_string())?)
    }

    /// This quota in the form that the API server enforces, in a cluster of this many `servers`.
    fn limit(self, servers: u64) -> Limit {
        Limit {
            bytes: self.bytes,
            baseline: self.baseline,
            servers,
        }
    }

    /// Returns this server's record, given the stored one and the bytes in use.
    ///
    /// A new quota is one and a half times the usage, clamped to `allowed_quotas`. The stored
    /// record is kept, unless the usage is low, `allowed_quotas` has changed, or the quota was
    /// *bypassed*: the usage is over 10 % above the ceiling, as after running a release without
    /// quotas. With the allowed quotas 100..=160, and records written as (quota, baseline):
    ///
    /// ```text
    /// stored       used   result
    /// any          50     (100, 0)     a low usage gets the smallest quota
    /// none         100    (150, 100)   a new quota
    /// (100, 0)     105    (100, 0)     kept: 105 is within 10 % of the ceiling, 100
    /// (160, 200)   240    (160, 200)   kept: 240 is below the ceiling, 250
    /// (100, 0)     130    (160, 130)   the quota was bypassed
    /// (400, 0)     200    (160, 200)   400 is no longer allowed
    /// ```
    fn next(stored: Option<Self>, allowed_quotas: RangeInclusive<u64>, used: u64) -> Self {
        let (min, max) = allowed_quotas.into_inner();
        let with_baseline = |baseline: u64| Self {
            bytes: (baseline / 2 * 3).clamp(min, max),
            baseline,
        };
        let any_server_count = 1;
        let may_be_kept = |stored: &Self| {
            let would_be_chosen_again = *stored == with_baseline(stored.baseline);
            would_be_chosen_again && !stored.limit(any_server_count).was_bypassed(used)
        };
        if used < min / 100 * WARN_PERCENT {
            return with_baseline(0);
        }
        stored
            .filter(may_be_kept)
            .unwrap_or_else(|| with_baseline(used))
    }
}

/// The smallest of this server's quota and those of the other voters.
fn smallest_limit(own: Record, others: &[u64], snapshot: &Snapshot) -> Limit {
    let records = others
        .iter()
        .filter_map(|server| Record::load(snapshot, *server));
    // Records are ordered by `bytes`, their first field.
    records
        .fold(own, Record::min)
        .limit(1 + others.len() as u64)
}

fn warning(limit: Limit, snapshot: &Snapshot) -> Option<Warning> {
    let total = snapshot.usage().total();
    let percent = limit.percent(total);
    if percent < WARN_PERCENT {
        return None;
    }
    let (namespace, namespace_bytes) = snapshot.usage().largest()?;
    let message = format!(
        "the datastore's quota of {} MiB is {percent} % used, and {} take the most, {} MiB",
        limit.bytes >> 20,
        objects_of(namespace),
        namespace_bytes >> 20
    );
    Some(
        if limit.has_room(namespace_bytes, total, MAX_OBJECT as u64) {
            Warning::notice(message, REMEDY)
        } else {
            Warning::problem(format!("{message}: large new ones are refused"), REMEDY)
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(bytes: u64, baseline: u64) -> Record {
        Record { bytes, baseline }
    }

    #[test]
    fn the_smallest_voter_sets_the_datastore_quota() {
        let fixture = include_str!("../../../../tests/upgrade/formats/datastore-quota.json");
        let snapshot = Snapshot::detached([
            (
                Key::from("/registry/caravel/quotas/00000000000000000002"),
                Encoded::new(fixture).unwrap(),
            ),
            (Record::key(3), record(1 << 20, 0).encode().unwrap()),
        ]);
        // Server 2 has 128 MiB with a baseline of 200 MiB, server 3 has 1 MiB, and server 4 has no
        // record. `expected` is the quota and the baseline in MiB, and the number of servers.
        for (others, expected) in [
            (&[4][..], (1024, 0, 2)),
            (&[2, 4], (128, 200, 3)),
            (&[2, 3], (1, 0, 3)),
        ] {
            let limit = smallest_limit(record(1 << 30, 0), others, &snapshot);
            assert_eq!(
                (limit.bytes >> 20, limit.baseline >> 20, limit.servers),
                expected
            );
        }
    }

    #[test]
    fn only_a_new_quota_raises_the_baseline() {
        // Columns: the case, the stored record, the bytes in use, and the expected record. The
        // arguments of `record` are the quota and the baseline.
        #[rustfmt::skip]
        let cases = [
            ("no stored record", None, 100, record(150, 100)),
            ("no stored record, and more data than the largest quota", None, 200, record(160, 200)),
            ("less memory", Some(record(400, 0)), 200, record(160, 200)),
            ("a restart when full", Some(record(100, 0)), 105, record(100, 0)),
            ("a restart above the quota", Some(record(160, 200)), 240, record(160, 200)),
            ("growth under an earlier release", Some(record(100, 0)), 130, record(160, 130)),
            ("after deletions", Some(record(160, 200)), 50, record(100, 0)),
        ];
        for (name, stored, used, expected) in cases {
            assert_eq!(Record::next(stored, 100..=160, used), expected, "{name}");
        }
    }
}
