//! Saves a snapshot of the datastore every `snapshot-interval`, tests it, deletes old snapshots,
//! and reports what failed.
//!
//! The test is a *trial restore* into a scratch directory. A snapshot that passes it is *proven*.
//! Older snapshots that may be good are deleted only after a newer one has been proven.
//!
//! If there is an S3 bucket, a second loop uploads each new snapshot.

use super::upload::{self, Saved};
use super::{Proof, S3Config, file_name, open, retention, scratch, scrub, verify};
use crate::backups::last_backup;
use crate::config::ServerConfig;
use crate::control_loops::event::Recorder;
use anyhow::{Context as _, Result, ensure};
use caravel_apiserver::ApiServer;
use caravel_client::describe;
use caravel_exporter::warnings::Warning;
use caravel_store::Store;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The wait after a snapshot could not be saved.
const RETRY: Duration = Duration::from_secs(300);
/// The wait after a snapshot could not be proven. It is long because each attempt is expensive: it
/// writes a snapshot, restores it, and uploads it.
const RETRY_UNPROVEN: Duration = Duration::from_secs(3600);
/// A save that takes longer than this counts as stalled. The limit is generous because the
/// directory may be on a slow network file system.
const SAVE_TIMEOUT: Duration = Duration::from_secs(1800);
/// A trial restore is stopped if it is still writing after this long.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(3600);

/// When and where a server saves its backups.
#[derive(Clone)]
pub(crate) struct Schedule {
    server: String,
    dir: PathBuf,
    keys: PathBuf,
    /// The directories for a trial restore, in order of preference. The data directory comes first,
    /// because a real restore would write there.
    scratch: Vec<PathBuf>,
    interval: Duration,
    retention: usize,
    bucket: Option<S3Config>,
}

/// Saves the scheduled backups, uploads them if there is a bucket, and checks them. Never returns.
pub(crate) async fn follow(api: Arc<ApiServer>, schedule: Schedule) {
    let checking = scrub::follow(schedule.dir.clone(), schedule.interval);
    tokio::join!(checking, Box::pin(save_and_upload(api, schedule)));
}

async fn save_and_upload(api: Arc<ApiServer>, schedule: Schedule) {
    // Delete the scratch directories of trial restores that a crash interrupted.
    let parents = schedule.scratch.clone();
    let clean = move || {
        parents
            .iter()
            .for_each(|dir| scratch::remove_abandoned(dir))
    };
    _ = caravel_host::try_spawn_blocking(clean).await;
    if schedule.interval.is_zero() {
        if schedule.bucket.is_some() {
            let message =
                "snapshot-interval is 0, so this server uploads no snapshots to s3-bucket";
            Warning::notice(message, "set an interval, or remove the S3 settings").until_restart();
        }
        return std::future::pending().await;
    }
    let (dir, cluster) = (schedule.dir.clone(), api.store().identity().cluster);
    let search = caravel_host::try_spawn_blocking(move || upload::newest(&dir, cluster));
    let mut earlier = search.await.unwrap_or_default();
    // The newest snapshot from before this restart may not be uploaded yet. Its name in the bucket
    // says whether it is proven, so test it first.
    if let Some(earlier) = &mut earlier
        && earlier.proof == Proof::Unchecked
        && schedule.bucket.is_some()
    {
        earlier.proof = schedule.prove(&earlier.path).await;
    }
    let (sender, receiver) = watch::channel(earlier);
    let events = Recorder {
        api,
        server: schedule.server.clone(),
        kind: "Snapshot",
    };
    let saving = Box::pin(schedule.keep_saving(&events, sender));
    match &schedule.bucket {
        Some(bucket) => {
            let uploading = Box::pin(upload::follow(bucket, &events, receiver));
            tokio::join!(saving, uploading);
        }
        None => saving.await,
    }
}

impl Schedule {
    pub fn new(config: &ServerConfig) -> Self {
        Self {
            server: config.name.clone(),
            dir: config.snapshots(),
            keys: config.etc_dir.join("keys"),
            scratch: vec![config.data_dir.clone(), config.snapshots()],
            interval: config.snapshot_interval,
            retention: config.snapshot_retention.max(1),
            bucket: config.snapshot_s3.clone(),
        }
    }

    /// Saves snapshots for ever, and publishes each in `newest`. The first snapshot is saved after
    /// a tenth of the interval, so that a server that restarts often still saves snapshots.
    async fn keep_saving(&self, events: &Recorder, newest: watch::Sender<Option<Saved>>) {
        // Operators see a `Warning` while it is in `warnings`. Until the first save, that list
        // reports a failed trial from before this restart.
        let earlier_failure = newest.borrow().as_ref().and_then(unproven_message);
        let mut warnings = Vec::from_iter(earlier_failure.map(unproven_warning));
        let mut wait = self.interval / 10;
        loop {
            tokio::time::sleep(wait).await;
            let saved = self.save(events.api.store()).await;
            warnings.clear();
            let saved = match saved {
                Ok(saved) => saved,
                Err(error) => {
                    let error = crate::full_disk::with_inode_hint(error, &[&self.dir]);
                    let message = format!(
                        "the last scheduled snapshot was not saved: {}",
                        describe(&error)
                    );
                    let remedy = "check snapshot-dir and its free space, and that the servers have a quorum; the server retries by itself";
                    tracing::error!("{message}: {remedy}");
                    warnings.push(Warning::problem(message, remedy));
                    wait = self.interval.min(RETRY);
                    continue;
                }
            };
            if let Some(message) = unproven_message(&saved) {
                events
                    .warning(&self.server, "SnapshotNotProven", &message)
                    .await;
                warnings.push(unproven_warning(message));
                wait = self.interval.min(RETRY_UNPROVEN);
            } else {
                tracing::info!(path = %saved.path.display(), "saved a snapshot, and proved it by a trial restore");
                if let Err(error) = last_backup::record(events.api.store(), &saved.head).await {
                    tracing::warn!(
                        "the snapshot was saved, but its time was not recorded: {}",
                        describe(&error)
                    );
                }
                wait = self.interval;
            }
            // Add a notice if the directory has snapshots that the retention never deletes.
            warnings
                .extend(retention::unmanaged_notice(self.dir.clone(), &saved.head.cluster).await);
            newest.send_replace(Some(saved));
        }
    }

    /// Saves and proves a snapshot now, and deletes the older ones that are no longer needed.
    ///
    /// 1. Write the file.
    /// 2. Delete the earlier snapshots whose trial failed. Without this step, snapshots would
    ///    accumulate if no trial ever finished.
    /// 3. Run the trial restore.
    /// 4. If it succeeds, delete the snapshots beyond the retention count.
    pub(super) async fn save(&self, store: &Store) -> Result<Saved> {
        let created = caravel_api::time::now().as_second().unsigned_abs();
        // `head` is the snapshot's metadata, and `pieces` are the chunks of the file.
        let (head, pieces) = store.backup(created, Some(store.identity().node)).await?;
        let path = self.dir.join(file_name(&head));
        let (dir, newest, keep) = (self.dir.clone(), head.clone(), self.retention);
        let apply_retention = move |is_proven| retention::apply(&dir, &newest, is_proven, keep);
        // These copies move to the blocking thread.
        let (dir, file) = (self.dir.clone(), path.clone());
        let apply_early_retention = apply_retention.clone();
        on_disk(move || {
            fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
            retention::remove_partial(&dir);
            let write = || {
                let mut out = caravel_host::files::Replacement::new(&file, 0o600)?;
                for piece in pieces {
                    out.write_all(&piece)?;
                }
                out.commit()
            };
            write().with_context(|| format!("write {}", file.display()))?;
            // Delete only the earlier snapshots whose trial failed.
            let is_proven = false;
            apply_early_retention(is_proven)
        })
        .await?;
        let proof = self.prove(&path).await;
        if proof == Proof::Proven {
            let is_proven = true;
            on_disk(move || apply_retention(is_proven)).await?;
        }
        Ok(Saved { head, path, proof })
    }

    /// Runs a trial restore, and records its outcome. Dropping the future stops the trial.
    async fn prove(&self, file: &Path) -> Proof {
        let (file, keys, parents) = (file.to_owned(), self.keys.clone(), self.scratch.clone());
        let stopped = CancellationToken::new();
        let _stop_on_drop = stopped.clone().drop_guard();
        // The supervisor reports a stall if this guard outlives the given time.
        let _stall_guard = caravel_supervisor::busy_for(TRIAL_TIMEOUT + SAVE_TIMEOUT);
        let trial = caravel_host::try_spawn_blocking(move || {
            run_and_record_trial(&file, &keys, &parents, &stopped)
        });
        trial
            .await
            .unwrap_or_else(|error| Proof::Failed(error.to_string()))
    }
}

/// Restores the snapshot `file` into one of the `scratch_parents`, and records the outcome. Blocks.
fn run_and_record_trial(
    file: &Path,
    keys: &Path,
    scratch_parents: &[PathBuf],
    stopped: &CancellationToken,
) -> Proof {
    let record = |proof: &Proof| {
        if let Err(error) = proof.save(file) {
            tracing::warn!(path = %file.display(), %error, "the proof of a snapshot cannot be recorded");
        }
    };
    // Record a failure in advance. If the trial crashes the server, the next start finds that
    // failure. Without it, the next start would repeat the trial and could crash again.
    record(&Proof::Failed(
        "its trial restore has not finished".to_owned(),
    ));
    let began = Instant::now();
    let mut may_continue = |_| {
        ensure!(
            !stopped.is_cancelled(),
            "the server stopped during its trial restore"
        );
        ensure!(
            began.elapsed() < TRIAL_TIMEOUT,
            "its trial restore took over an hour"
        );
        Ok(())
    };
    let verified = open(file, keys)
        .and_then(|backup| verify::try_file(file, backup, scratch_parents, &mut may_continue));
    let proof = match verified {
        // `unproven` has a reason if no trial was possible, such as a lack of disk space.
        Ok(verified) => verified.unproven.map_or(Proof::Proven, Proof::Failed),
        // A shutdown says nothing about the snapshot, so withdraw the recorded failure.
        Err(_) if stopped.is_cancelled() => Proof::Unchecked,
        Err(error) => Proof::Failed(describe(&error)),
    };
    record(&proof);
    proof
}

async fn on_disk(work: impl FnOnce() -> Result<()> + Send + 'static) -> Result<()> {
    let _stall_guard = caravel_supervisor::busy_for(SAVE_TIMEOUT);
    let done = caravel_host::try_spawn_blocking(work).await;
    done.context("save a snapshot")?
}

/// Returns the warning's message if the snapshot's trial restore failed.
fn unproven_message(saved: &Saved) -> Option<String> {
    let Proof::Failed(reason) = &saved.proof else {
        return None;
    };
    let file = saved.path.display();
    Some(format!(
        "the last scheduled snapshot, {file}, is not proven: {reason}"
    ))
}

fn unproven_warning(message: String) -> Warning {
    let remedy = "free space in server-data-dir or snapshot-dir if it is short, and try `caravel snapshot verify FILE`. Earlier snapshots are kept, and the server retries by itself";
    Warning::problem(message, remedy)
}
