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
mod group;
pub(crate) mod hold;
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
use caravel_apiserver::{ApiServer, Internal};
use caravel_auth::UserInfo;
use caravel_backup::operation::Operation;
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
    let mut tasks = Tasks::default();
    // A backup pauses pods. Backups wait for their turn in this queue, which keeps two replicas of
    // a workload from being paused at once.
    let turns = Turns::default();
    let mut next_schedule = Instant::now();
    loop {
        let cluster = Cluster::from(store.snapshot());
        let active = caravel_host::blocking(|| schedule::active(&cluster));
        tasks.reconcile(&active, &api, &client, &turns);
        if Instant::now() >= next_schedule {
            next_schedule = Instant::now() + SCHEDULE_INTERVAL;
            let now = caravel_api::time::now();
            let due = caravel_host::blocking(|| {
                schedule::due_backups(&cluster, &active, &turns.waiting(), now)
            });
            for volume in &due {
                start_backup(&client, volume).await;
            }
        }
        drop(cluster);
        sleep(DEBOUNCE).await;
        let _ = timeout_at(next_schedule, revisions.changed()).await;
    }
}

/// Identifies an operation by its volume's name, its annotation's key, and its random ID.
type OperationKey = (String, &'static str, u32);

/// The tasks of the active operations. Dropping this value aborts them.
#[derive(Default)]
struct Tasks {
    join_set: JoinSet<()>,
    by_operation: BTreeMap<OperationKey, AbortHandle>,
}

impl Tasks {
    /// Starts a task for each active operation that has none, and aborts the tasks of all others.
    /// Each operation comes with its volume's name.
    fn reconcile(
        &mut self,
        active: &[(String, Operation)],
        api: &ApiServer,
        client: &Internal,
        turns: &Turns,
    ) {
        while self.join_set.try_join_next().is_some() {
            // A finished task stays in the set until it is joined.
        }
        let mut unmatched = std::mem::take(&mut self.by_operation);
        for (volume, operation) in active {
            let annotation = operation.request.annotation();
            let key = (volume.clone(), annotation, operation.id);
            let task = match unmatched.remove(&key) {
                Some(task) if !task.is_finished() => task,
                _ => {
                    let record = Record {
                        store: api.store().clone(),
                        client: client.clone(),
                        volume: volume.clone(),
                        annotation,
                        id: operation.id,
                    };
                    let arguments = (record, turns.clone());
                    self.join_set
                        .spawn(restart_on_panic(arguments, driver::run))
                }
            };
            self.by_operation.insert(key, task);
        }
        // The remaining tasks belong to operations that are no longer active.
        unmatched.values().for_each(AbortHandle::abort);
    }
}

/// Writes `volume`, which carries the record of a new backup. That write starts the backup.
async fn start_backup(client: &Internal, volume: &PersistentVolume) {
    // The supervisor reports a stall if this guard is held for too long.
    let _stall_guard = busy();
    let json = caravel_codec::to_value(volume);
    if let Err(error) = client
        .update(PersistentVolume::resource_type(), "", json)
        .await
    {
        tracing::warn!(volume = volume.metadata.name(), %error, "cannot start a scheduled backup");
    }
}
