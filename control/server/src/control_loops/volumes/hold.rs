//! Refuses to provision an empty volume for a claim that has backups, until somebody decides.
//!
//! After the loss of a cluster or a claim, manifests are often applied before the data is restored.
//! Their pods would start on empty volumes. So before a new volume is created in a class with
//! backups, its node checks whether the claim's name already has a repository. Any value of the
//! claim's annotation [`RECOVERY`] counts as the decision. Nothing is ever restored here.

use std::sync::Arc;
use std::time::Duration;

use caravel_api::storage::{annotation, volume_class};
use caravel_api::{ApiError, ObjectMetaExt as _, ObjectName};
use caravel_apiserver::ApiServer;
use caravel_auth::UserInfo;
use caravel_backup::job::{Outcome, Work};
use caravel_backup::operation::OPERATION;
use caravel_backup::{RECOVERY, SKIPPED};
use caravel_controllers::Cluster;
use caravel_controllers::storage::indexes::claim_name;
use caravel_health::backups::is_ephemeral;
use caravel_store::Epoch;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::Value;
use tokio::time::timeout;

use super::error::StepError;
use super::jobs::Jobs;
use super::record::Record;
use super::{repository, schedule};

/// The longest that a repository which does not respond delays a new volume.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Fails if the PersistentVolume `object` must not be created on `node` yet. The error becomes an
/// event of the claim. Tenants can read that, so it has no details of the repository.
pub(crate) async fn check(
    api: &Arc<ApiServer>,
    epoch: Option<Epoch>,
    node: &str,
    object: &Value,
) -> Result<(), ApiError> {
    let volume = caravel_codec::from_value::<PersistentVolume>(object);
    let volume = Box::new(volume.map_err(ApiError::internal)?);
    // The volume has no operation yet, so this record ignores the job's progress.
    let record = Record {
        store: api.store().clone(),
        client: api.internal(UserInfo::apiserver(), epoch),
        volume: volume.metadata.name().to_owned(),
        annotation: OPERATION,
        id: 0,
    };
    let is_new = volume.metadata.resource_version.is_none();
    if !is_new || !is_undecided(&record.cluster(), &volume) {
        return Ok(());
    }
    let why = match has_repository(&record, &volume, node).await {
        Ok(false) | Err(StepError::NoPolicy(_)) => return Ok(()),
        Ok(true) => "a claim of this name has backups, which `caravel volume recover` restores",
        Err(error) => {
            tracing::warn!(volume = record.volume, %error, "cannot check whether a new claim has backups");
            // A fault of the backup store must not stop a cluster that is already running.
            if is_class_in_use(&record.cluster(), &volume) {
                return Ok(());
            }
            "the class's backup repository cannot be read (see the server's log), and may have this claim's data"
        }
    };
    let message = format!(
        "{why}. To start with an empty volume, annotate the claim with {RECOVERY}={SKIPPED}"
    );
    Err(ApiError::new(500, "InternalError", message))
}

/// A generic ephemeral volume is meant to start empty, so it needs no decision.
fn is_undecided(cluster: &Cluster, volume: &PersistentVolume) -> bool {
    let name = claim_name(volume).unwrap_or_default();
    let Ok(Some(claim)) = cluster.get::<PersistentVolumeClaim>(&name) else {
        return true;
    };
    let entry = cluster.by_uid(claim.metadata.uid());
    annotation(&claim.metadata, RECOVERY).is_none()
        && !entry.is_some_and(|entry| is_ephemeral(&entry.meta))
}

fn is_class_in_use(cluster: &Cluster, volume: &PersistentVolume) -> bool {
    let name = ObjectName::cluster(volume_class(volume));
    let Ok(Some(class)) = cluster.get::<StorageClass>(&name) else {
        return false;
    };
    schedule::of_class(cluster, &class).next().is_some()
}

async fn has_repository(
    record: &Record,
    volume: &PersistentVolume,
    node: &str,
) -> Result<bool, StepError> {
    let (repository, _) = repository::of(&record.cluster(), volume)?;
    let jobs = Jobs::new(record, volume);
    let job = Box::pin(jobs.run(node, Work::Probe { repository }));
    let outcome = timeout(TIMEOUT, job).await;
    match outcome {
        Ok(Ok(Outcome::Probed { exists })) => Ok(exists),
        Ok(Ok(_)) => Err(StepError::Protocol),
        Ok(Err(error)) => Err(error),
        Err(_) => Err(StepError::Refused("the repository does not respond")),
    }
}
