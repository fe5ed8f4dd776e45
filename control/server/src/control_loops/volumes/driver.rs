//! Performs an operation on a local volume step by step: a backup, verification, listing, restore
//! or move. This code runs on the leader, and sends all work on the volume's data to nodes as jobs.
//!
//! The progress is stored in an annotation on the PersistentVolume, the [`Record`]. Each step ends
//! by writing the next phase there, and is safe to repeat.
//!
//! A move or a restore first writes a copy of the data on the target node. It then switches the
//! volume from its old directory (the source) to that copy:
//!
//! ```text
//! move       CheckMove -> StopPods -> Transfer -> Switch -> Finish
//! restore    Restore -> StopPods -> Switch -> Finish
//! ```

use std::time::Duration;

use caravel_api::storage::SIZE_ENFORCED;
use caravel_api::{Kind as _, ObjectMetaExt as _, ObjectName, time};
use caravel_apiserver::DeleteOptions;
use caravel_backup::job::{Outcome, Work};
use caravel_backup::operation::{Operation, Phase, Request};
use caravel_controllers::query::outline::Outline;
use caravel_controllers::storage::binding::annotate;
use caravel_controllers::storage::local_path::{self, ON_NODE};
use caravel_controllers::workload::pods::disrupted;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use tokio::time::sleep;

use super::error::StepError;
use super::jobs::Jobs;
use super::plan::{self, Observed, Step, node_of};
use super::record::Record;
use super::turns::Turns;
use super::{backups, repository};

const RETRY: Duration = Duration::from_secs(3);
const DELETE_ATTEMPTS: usize = 20;
const POD_POLL: Duration = Duration::from_millis(250);

/// Runs the operation's steps, and returns when the operation is no longer active. `turns` is the
/// queue in which backups wait for their turn.
pub(super) async fn run((record, turns): (Record, Turns)) {
    while let Ok((volume, operation)) = record.read() {
        let Err(error) = Box::pin(step(&record, &turns, &volume, &operation)).await else {
            continue;
        };
        if error.is_transient() {
            record.report(&error.to_string()).await;
        } else {
            let _ = record
                .write(&error.to_string(), |volume, operation| {
                    operation.phase = Phase::Failed;
                    backups::record_failure(volume, &operation.request, &error);
                })
                .await;
        }
        sleep(RETRY).await;
    }
}

/// Performs the one step that `plan::next` chooses.
async fn step(
    record: &Record,
    turns: &Turns,
    volume: &PersistentVolume,
    operation: &Operation,
) -> Result<(), StepError> {
    let observed = caravel_host::blocking(|| plan::observe(&record.cluster(), volume, operation));
    let jobs = Jobs::new(record, volume);
    // `observed.node` is the node that the volume is on now.
    let target = &operation.node;
    // The arms that return do their own writes to the record. The others yield the next phase and
    // the copy, if one exists yet, and both are written after the match.
    let (next_phase, copy) = match plan::next(operation, &observed) {
        Step::Refuse(why) => return Err(StepError::Refused(why)),
        Step::Backup => {
            return Box::pin(backups::back_up(record, turns, volume, &observed.node)).await;
        }
        Step::Verify(id) => return Box::pin(backups::verify(record, volume, target, id)).await,
        Step::List => return Box::pin(backups::list(record, volume, target)).await,
        Step::Restore(backup) => {
            let (repository, _) = repository::of(&record.cluster(), volume)?;
            let outcome = jobs
                .run(target, Work::Restore { repository, backup })
                .await?;
            (Phase::Stopping, Some(jobs.validated_copy(outcome)?))
        }
        // Check both nodes before any pod is stopped.
        Step::CheckMove => {
            let Outcome::Checked { bytes } = jobs.run(&observed.node, Work::CheckSource).await?
            else {
                return Err(StepError::Protocol);
            };
            jobs.run(target, Work::CheckTarget { bytes }).await?;
            (Phase::Stopping, None)
        }
        Step::StopPods { then } => {
            delete_pods(record, &observed.pods).await?;
            (then, operation.copy.clone())
        }
        Step::WaitForPod(pod) => {
            record
                .report(&format!("waiting for pod {pod} to stop"))
                .await;
            sleep(POD_POLL).await;
            return Ok(());
        }
        Step::Transfer => {
            let outcome = jobs.transfer(&observed.node, target).await?;
            (Phase::Switching, Some(jobs.validated_copy(outcome)?))
        }
        Step::Switch => return switch(record, operation, jobs, observed.node).await,
        Step::Finish { deletes_source } => {
            return finish(record, volume, operation, observed, deletes_source).await;
        }
    };
    let message = match next_phase {
        Phase::Stopping => "stopping the pods",
        Phase::Copying => "copying",
        _ => "switching to the copy",
    };
    record
        .write(message, |_, operation| {
            operation.phase = next_phase;
            operation.copy.clone_from(&copy);
        })
        .await
}

async fn delete_pods(record: &Record, pods: &[Outline<Pod>]) -> Result<(), StepError> {
    for pod in pods {
        let meta = &pod.metadata;
        if meta.deletion_timestamp.is_some() {
            continue;
        }
        let message = "its volume is being moved or restored";
        // Add the condition `DisruptionTarget` before the pod is deleted.
        let status = caravel_codec::to_value(&disrupted(
            &pod.whole(),
            "DeletionByVolumeOperation",
            message,
            time::now(),
        ));
        record
            .client
            .update_status(Pod::resource_type(), meta.namespace(), status)
            .await?;
        let options = DeleteOptions {
            uid: meta.uid.clone(),
            ..DeleteOptions::default()
        };
        match record
            .client
            .delete(
                Pod::resource_type(),
                meta.namespace(),
                meta.name(),
                &options,
            )
            .await
        {
            Err(error) if !error.is_not_found() => return Err(error.into()),
            _ => {}
        }
    }
    Ok(())
}

/// Points the volume to the copy. The same write sets the phase `Cleaning`, in which pods can use
/// the volume again.
async fn switch(
    record: &Record,
    operation: &Operation,
    mut jobs: Jobs<'_>,
    source_node: String,
) -> Result<(), StepError> {
    let copy = operation
        .copy
        .as_ref()
        .ok_or(StepError::Refused("no verified copy is recorded"))?;
    // A job works on the directory `jobs.volume.path`, so point that to the copy.
    let source_path = std::mem::replace(&mut jobs.volume.path, copy.path.clone());
    // `Work::Find` fails unless that directory exists. The node may have failed after it verified
    // the copy.
    jobs.run(&operation.node, Work::Find).await?;
    let node = record
        .cluster()
        .get::<Node>(&ObjectName::cluster(operation.node.as_str()))?
        .unwrap_or_default();
    record
        .write("cleaning up", |volume, operation| {
            let spec = volume.spec.get_or_insert_default();
            spec.local
                .get_or_insert_default()
                .path
                .clone_from(&copy.path);
            spec.node_affinity.get_or_insert_default().required =
                Some(local_path::node_affinity(&node, &operation.node));
            annotate(&mut volume.metadata, ON_NODE, &operation.node);
            annotate(
                &mut volume.metadata,
                SIZE_ENFORCED,
                &copy.has_quota.to_string(),
            );
            operation.source = Some((source_node.clone(), source_path.clone()));
            operation.phase = Phase::Cleaning;
        })
        .await
}

/// Cleans up after the switch, and marks the operation as succeeded. A move deletes the source
/// (`deletes_source`). A restore keeps the previous data.
async fn finish(
    record: &Record,
    volume: &PersistentVolume,
    operation: &Operation,
    observed: Observed,
    deletes_source: bool,
) -> Result<(), StepError> {
    let (source_node, source_path) = operation
        .source
        .as_ref()
        .ok_or(StepError::Refused("no source is recorded"))?;
    // After the switch, the volume's current node is the target.
    let target = &observed.node;
    // The operation keeps new pods away from the volume, but the scheduler may have bound one to
    // the old node just before that took effect. The volume is no longer there, so delete every pod
    // of the volume that is not on the target.
    let mut strays = observed.pods;
    strays.retain(|pod| node_of(pod) != target);
    delete_pods(record, &strays).await?;
    if operation.copy.as_ref().is_some_and(|copy| copy.has_quota) {
        // Apply the volume's size to the copy's disk quota again, since the PVC may have been
        // expanded.
        Box::pin(
            record
                .client
                .provision(target, caravel_codec::to_value(volume)),
        )
        .await?;
    }
    let mut message = match &operation.request {
        Request::Restore { backup } => format!("restored backup {backup} on {target}"),
        _ => format!("moved from {source_node} to {target}, and verified"),
    };
    let is_deleted = if deletes_source {
        delete_source(record, volume, target, source_node, source_path).await
    } else {
        delete_if_empty(record, volume, source_node, source_path).await
    };
    if !is_deleted {
        message +=
            &format!("\nThe previous data stays on {source_node} until you delete {source_path}");
    }
    if !strays.is_empty() && !plan::is_ready(&record.cluster(), source_node) {
        message += &format!(
            "\nA StatefulSet waits for its pod on {source_node}. If that machine is off, run: kubectl taint node {source_node} node.kubernetes.io/out-of-service=nodeshutdown:NoExecute"
        );
    }
    record
        .write(&message, |_, operation| operation.phase = Phase::Succeeded)
        .await
}

/// Deletes the old directory if it is empty, which is the case if the claim was created only to
/// restore into. A node that runs release 0.5.0 refuses the job, and keeps the directory.
async fn delete_if_empty(
    record: &Record,
    volume: &PersistentVolume,
    node: &str,
    path: &str,
) -> bool {
    let mut jobs = Jobs::new(record, volume);
    // Never delete the directory that the volume uses now, and skip a node that is not ready.
    if jobs.volume.path == path || !plan::is_ready(&record.cluster(), node) {
        return false;
    }
    path.clone_into(&mut jobs.volume.path);
    Box::pin(jobs.run(node, Work::RemoveEmpty)).await.is_ok()
}

/// Deletes the old directory, but only if the copy still exists on the target. Gives up after
/// `DELETE_ATTEMPTS` attempts, because an active operation blocks the volume's backups.
async fn delete_source(
    record: &Record,
    volume: &PersistentVolume,
    target: &str,
    source_node: &str,
    path: &str,
) -> bool {
    let jobs = Jobs::new(record, volume);
    for _ in 0..DELETE_ATTEMPTS {
        let has_copy = jobs.run(target, Work::Find).await.is_ok();
        if has_copy
            && Box::pin(record.client.remove_directory(source_node, path))
                .await
                .is_ok()
        {
            return true;
        }
        sleep(RETRY).await;
    }
    false
}

#[cfg(test)]
mod tests {
    use caravel_auth::UserInfo;
    use caravel_backup::operation::OPERATION;
    use caravel_store::{Epoch, Store};
    use futures::FutureExt as _;
    use tokio::time::timeout;

    use super::*;
    use crate::start::simulation::{Nodes, Server};

    /// Returns a record in a cluster without nodes and pods. `epoch` is the leader's term for its
    /// writes.
    async fn record(epoch: Option<Epoch>) -> Record {
        let store = Store::memory().await.unwrap();
        let server = Server::start(store.clone(), Nodes::default())
            .await
            .unwrap();
        Record {
            store,
            client: server.api().internal(UserInfo::apiserver(), epoch),
            volume: "v".to_owned(),
            annotation: OPERATION,
            id: 1,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn deleting_the_source_gives_up_on_an_unreachable_node() {
        let record = record(None).boxed_local().await;
        let volume = PersistentVolume::default();
        let (target, source_node) = ("b", "a");
        let mut deleting =
            delete_source(&record, &volume, target, source_node, "/data").boxed_local();
        assert!(
            timeout(RETRY * 2, &mut deleting).await.is_err(),
            "it did not retry"
        );
        assert_eq!(timeout(RETRY * 100, deleting).await, Ok(false));
    }

    #[tokio::test(start_paused = true)]
    async fn a_former_leader_starts_no_job() {
        // This epoch is not that of the store's leader, so it stands for a former leader.
        let record = record(Some(Epoch { term: 0, node: 0 })).boxed_local().await;
        let jobs = Jobs::new(&record, &PersistentVolume::default());
        let result = jobs.run("a", Work::Find).boxed_local().await;
        let error = result.err().unwrap();
        assert!(
            error.is_transient() && error.to_string().contains("not the leader"),
            "{error}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_terminating_pod_is_left_alone() {
        let record = record(None).boxed_local().await;
        for is_terminating in [true, false] {
            // The pod is not stored, so a write to its status fails.
            let mut pod = Pod::default();
            pod.metadata.namespace = Some("default".to_owned());
            pod.metadata.name = Some("p".to_owned());
            pod.metadata.deletion_timestamp = is_terminating.then(|| time::time(time::now()));
            let pods = [Outline::from(pod)];
            let result = delete_pods(&record, &pods).boxed_local().await;
            assert_eq!(result.is_ok(), is_terminating, "{result:?}");
        }
    }
}
