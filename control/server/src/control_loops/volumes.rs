//! Drives the backups, verifications, restores and moves of local volumes, on the leader (ADR 92).
//!
//! Each of these is an *operation*. Its only state is its *record*, an annotation on the
//! PersistentVolume. Each active operation has one task, which sends requests such as "restore this
//! backup" to nodes. The task is aborted when the operation is cancelled or replaced. A new leader
//! continues from the phase in the record. A move, for example, has these phases:
//!
//! ```text
//! Running -> Stopping -> Copying -> Switching -> Cleaning -> Succeeded
//! ```

mod backups;
mod disruption;
mod driver;
mod error;
mod jobs;
mod plan;
mod record;
pub(crate) mod report;
mod repository;
mod rotation;
mod schedule;
#[cfg(test)]
mod tests;
mod turns;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{Kind as _, ObjectMetaExt as _};
use caravel_apiserver::ApiServer;
use caravel_auth::UserInfo;
use caravel_controllers::Cluster;
use caravel_store::Epoch;
use caravel_supervisor::{busy, restart_on_panic};
use k8s_openapi::api::core::v1::PersistentVolume;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout_at};

use record::Record;
pub use repository::claim_repository;
use turns::Turns;

const SCHEDULE_INTERVAL: Duration = Duration::from_secs(5);
/// Changes of the store are batched for this long.
const DEBOUNCE: Duration = Duration::from_millis(200);

/// Runs the operations and starts scheduled backups. `epoch` is this leader's term, and writes are
/// refused once the term has ended.
pub(crate) async fn run(api: Arc<ApiServer>, epoch: Epoch) {
    let store = api.store();
    let client = api.internal(UserInfo::apiserver(), Some(epoch));
    let mut revisions = store.revisions();
    let mut tasks = JoinSet::new();
    let mut running = BTreeMap::<_, AbortHandle>::new();
    // A backup pauses pods. Backups wait for their turn in this queue, which keeps two replicas of
    // a workload from being paused at once.
    let turns = Turns::default();
    let mut next_schedule = Instant::now();
    loop {
        let cluster = Cluster::from(store.snapshot());
        let active = caravel_host::blocking(|| schedule::active(&cluster));
        while tasks.try_join_next().is_some() {}
        let mut previous_tasks = std::mem::take(&mut running);
        for (volume, operation) in &active {
            let record = Record {
                store: store.clone(),
                client: client.clone(),
                volume: volume.clone(),
                annotation: operation.request.annotation(),
                id: operation.id,
            };
            let key = (volume.clone(), record.annotation, record.id);
            let inputs = (record, turns.clone());
            let task = previous_tasks
                .remove(&key)
                .filter(|task| !task.is_finished());
            running.insert(
                key,
                task.unwrap_or_else(|| tasks.spawn(restart_on_panic(inputs, driver::run))),
            );
        }
        // The remaining tasks belong to operations that are no longer active.
        previous_tasks.values().for_each(AbortHandle::abort);
        if Instant::now() >= next_schedule {
            next_schedule = Instant::now() + SCHEDULE_INTERVAL;
            let now = caravel_api::time::now();
            // Each of these volumes carries the record of a new backup. Writing the volume starts
            // that backup.
            for volume in caravel_host::blocking(|| {
                schedule::due_backups(&cluster, &active, &turns.waiting(), now)
            }) {
                // The supervisor reports a stall if this guard is held for too long.
                let _stall_guard = busy();
                if let Err(error) = client
                    .update(
                        PersistentVolume::resource_type(),
                        "",
                        caravel_codec::to_value(&volume),
                    )
                    .await
                {
                    tracing::warn!(volume = volume.metadata.name(), %error, "cannot start a scheduled backup");
                }
            }
        }
        drop(cluster);
        sleep(DEBOUNCE).await;
        let _ = timeout_at(next_schedule, revisions.changed()).await;
    }
}
