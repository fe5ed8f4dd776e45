//! Uploads this server's newest scheduled backup to S3. A failed upload is retried until it
//! succeeds or there is a newer backup. Messages for users call a backup a *snapshot*.

use super::s3::{Name, Remote, S3Config};
use super::{Proof, file_name, is_intact, list};
use crate::control_loops::event::Recorder;
use anyhow::{Context as _, Result, ensure};
use caravel_client::describe;
use caravel_exporter::warnings::Warning;
use caravel_host::Backoff;
use caravel_store::backup::BackupHead;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));

/// A backup on this server's disk.
#[derive(Clone)]
pub(super) struct Saved {
    pub head: BackupHead,
    pub path: PathBuf,
    /// The outcome of the trial restore that tested the backup.
    pub proof: Proof,
}

/// Returns this cluster's newest backup in `dir`. A starting server needs it, because its upload
/// may have been interrupted. A manual snapshot in `dir` counts too.
pub(super) fn newest(dir: &Path, cluster: u128) -> Option<Saved> {
    let found = list(dir).ok()?.into_iter();
    let saved = found.filter_map(|found| {
        Some(Saved {
            head: found.head?,
            path: found.path,
            proof: found.proof,
        })
    });
    let own = saved.filter(|Saved { head, path, .. }| {
        u128::from_str_radix(&head.cluster, 16) == Ok(cluster) && path.ends_with(file_name(head))
    });
    own.max_by_key(|saved| (saved.head.revision, saved.head.created))
}

/// Uploads each backup that appears in `saved`, and returns when that channel is closed.
pub(super) async fn follow(
    config: &S3Config,
    events: &Recorder,
    mut saved: watch::Receiver<Option<Saved>>,
) {
    let mut backoff = BACKOFF;
    let mut warning = None;
    loop {
        let newest = saved.borrow_and_update().clone();
        if let Err(error) = sync(config, events, newest).await {
            let message = describe(&error);
            let remedy = "check the s3-* settings and the credentials; `caravel snapshot list --s3` tries them. The server retries by itself";
            if warning.is_none() {
                tracing::warn!("snapshots cannot be uploaded to S3: {remedy}");
            }
            warning = Some(Warning::problem(
                format!("snapshots cannot be uploaded to S3: {message}"),
                remedy,
            ));
            let reason = "SnapshotUploadFailed";
            events.warning(&events.server, reason, &message).await;
            tokio::time::sleep(backoff.next_delay()).await;
            continue;
        }
        backoff.reset();
        drop(warning.take());
        if saved.changed().await.is_err() {
            return;
        }
    }
}

/// Uploads `newest` unless the bucket has it, and deletes expired backups. The bucket is listed
/// even if there is no backup yet, so that a wrong setting is reported when the server starts.
async fn sync(config: &S3Config, events: &Recorder, newest: Option<Saved>) -> Result<()> {
    // Read the credentials again each time, because they may have been rotated.
    let remote = caravel_host::blocking(|| Remote::open(config))?;
    let stored = remote.list().await?;
    let Some(Saved { head, path, proof }) = newest else {
        return Ok(());
    };
    let name = Name {
        is_unproven: proof != Proof::Proven,
        ..Name::new(&head, Some(&events.server))
    };
    let bytes = tokio::fs::metadata(&path)
        .await
        .ok()
        .map(|metadata| metadata.len());
    if !stored
        .iter()
        .any(|object| object.name == name && Some(object.bytes) == bytes)
    {
        let owned_path = path.clone();
        let checked = caravel_host::try_spawn_blocking(move || check(&owned_path)).await?;
        checked.with_context(|| format!("{} is not uploaded", path.display()))?;
        remote.upload(&name, &path).await?;
        let message = format!("Uploaded {}", config.url(&name.to_string()));
        events
            .normal(&events.server, "SnapshotUploaded", &message)
            .await;
    }
    remote.expire(&name).await
}

/// Uploading a damaged backup would let retention delete a good one.
fn check(path: &Path) -> Result<()> {
    ensure!(is_intact(path)?, "it is damaged");
    Ok(())
}
