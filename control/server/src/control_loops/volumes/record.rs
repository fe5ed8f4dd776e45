//! Reads and updates the *record* of one operation on a local volume, such as a backup, restore or
//! move. The record is an annotation on the PersistentVolume, with the operation's phase and a
//! message.
//!
//! A write fails once the operation is cancelled or replaced, or this server is no longer the
//! leader.

use caravel_api::{ApiError, Kind as _, ObjectName, time};
use caravel_apiserver::Internal;
use caravel_backup::operation::{OPERATION, Operation, Phase, Request};
use caravel_backup::status::Status;
use caravel_controllers::Cluster;
use caravel_store::Store;
use k8s_openapi::api::core::v1::{Event, PersistentVolume};
use serde_json::json;

use super::error::StepError;

/// The API's limit for an event's message. Nodes supply parts of it.
const MAX_MESSAGE: usize = 1024;
const MAX_CONFLICTS: usize = 8;

#[derive(Clone)]
pub(super) struct Record {
    pub store: Store,
    /// An in-process client of this server's API.
    pub client: Internal,
    /// The PersistentVolume's name.
    pub volume: String,
    /// The annotation's key. It is `OPERATION`, except for the operation that lists a volume's
    /// backups, which has a key of its own.
    pub annotation: &'static str,
    /// The operation's random ID, which tells it apart from a later one in the same annotation.
    pub id: u32,
}

impl Record {
    pub fn cluster(&self) -> Cluster {
        self.store.snapshot().into()
    }

    pub fn read(&self) -> Result<(Box<PersistentVolume>, Operation), StepError> {
        let volume = self
            .cluster()
            .get::<PersistentVolume>(&ObjectName::cluster(self.volume.as_str()))?
            .ok_or(StepError::Replaced)?;
        let operation = Operation::of(&volume, self.annotation)
            .filter(|operation| operation.id == self.id && operation.is_active());
        Ok((
            Box::new((*volume).clone()),
            operation.ok_or(StepError::Replaced)?,
        ))
    }

    /// Records a progress message. If the write fails, the error is ignored.
    pub async fn report(&self, message: &str) {
        if let Ok((_, operation)) = self.read()
            && operation.message != shortened(message)
        {
            let _ = self.write(message, |_, _| {}).await;
        }
    }

    /// Changes the volume and the record in one write.
    pub async fn write(
        &self,
        message: &str,
        edit: impl Fn(&mut PersistentVolume, &mut Operation),
    ) -> Result<(), StepError> {
        for _ in 0..MAX_CONFLICTS {
            let (mut volume, mut operation) = self.read()?;
            edit(&mut volume, &mut operation);
            operation.message = shortened(message).to_owned();
            operation.updated = Some(time::now());
            // Store the operation in the volume's annotation.
            operation.write_to(&mut volume);
            // Create the Event before the write, because this task is aborted as soon as the record
            // says that the operation has finished. The Event's name is fixed, so a retry adds no
            // duplicate.
            if !operation.is_active() && self.annotation == OPERATION {
                self.emit(&volume, &operation).await;
            }
            match self.client.replace_volume(&volume).await {
                Err(error) if error.code == 409 => {} // Read the volume again after a conflict.
                Err(error) => return Err(error.into()),
                Ok(_) => return Ok(()),
            }
        }
        Err(ApiError::internal("the PersistentVolume keeps changing").into())
    }

    /// Creates the Events about a finished operation. Tenants can read them, so the details of a
    /// failure, such as the backup repository's address, appear only in the record.
    async fn emit(&self, volume: &PersistentVolume, operation: &Operation) {
        let (level, message) = match operation.phase {
            Phase::Failed => {
                tracing::warn!(
                    volume = self.volume,
                    error = operation.message,
                    "a backup, restore or move failed"
                );
                ("Warning", "`caravel volume list` shows the reason")
            }
            _ => (
                "Normal",
                operation.message.lines().next().unwrap_or_default(),
            ),
        };
        let reason = format!("{}{:?}", operation.request.name(), operation.phase);
        self.create_event(volume, "", level, &reason, message).await;
        if (&operation.request, operation.phase) == (&Request::Backup, Phase::Succeeded)
            && let Some(warning) = Status::of(volume).warning
        {
            // Cut the warning at its first colon. Only the text after that can have details that
            // tenants must not see, such as restic's output or the repository's location.
            let message = match warning.split_once(':') {
                Some((summary, _)) => format!("{summary}: `caravel doctor` shows the rest"),
                None => warning,
            };
            self.create_event(
                volume,
                ".warning",
                "Warning",
                "BackupWarning",
                shortened(&message),
            )
            .await;
        }
    }

    /// `suffix` makes the names of one operation's events differ.
    async fn create_event(
        &self,
        volume: &PersistentVolume,
        suffix: &str,
        level: &str,
        reason: &str,
        message: &str,
    ) {
        let Some(claim) = volume
            .spec
            .as_ref()
            .and_then(|spec| spec.claim_ref.as_ref())
        else {
            return;
        };
        let now = time::rfc3339(time::now());
        let event = json!({
            "metadata": {"name": format!("{}.{:08x}{suffix}", self.volume, self.id)},
            "involvedObject": {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": claim.namespace, "name": claim.name, "uid": claim.uid},
            "source": {"component": "volume-operations"},
            "type": level, "reason": reason, "message": message,
            "count": 1, "firstTimestamp": now, "lastTimestamp": now,
        });
        let namespace = claim.namespace.as_deref().unwrap_or_default();
        if let Err(error) = self
            .client
            .create(Event::resource_type(), namespace, event)
            .await
        {
            tracing::debug!(%error, "cannot record an event");
        }
    }
}

pub(super) fn shortened(message: &str) -> &str {
    &message[..message.floor_char_boundary(MAX_MESSAGE)]
}
