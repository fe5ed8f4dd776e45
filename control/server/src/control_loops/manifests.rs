//! Applies the files in the server's `manifests/` directory, at start and whenever one changes.
//! See docs/operate/cluster.md.
//!
//! It follows k3s's `pkg/deploy`. After a file is applied, the objects that were removed from it
//! are *pruned*, which means deleted.
//!
//! Every server applies its own directory. For each file, the datastore has an [`inventory`], which
//! lists the file's objects and each server's version of the file. The inventory keeps servers from
//! undoing each other's work.

mod deploy;
mod inventory;
mod objects;
mod parse;
mod scan;

use crate::control_loops::event::Recorder;
use caravel_apiserver::ApiServer;
use caravel_exporter::warnings::Warning;
use caravel_host::Backoff;
use deploy::{Deploy, Failure, Outcome, Progress};
use scan::{Listing, Scanned};
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The interval between scans of a directory that has files. A change counts once two scans in a
/// row have seen it.
const POLL: Duration = Duration::from_secs(1);
const IDLE_POLL: Duration = Duration::from_secs(5);
/// Pruning waits until two scans in a row find the same files. If the directory keeps changing for
/// this many scans, pruning goes ahead anyway.
const MAX_UNSETTLED_SCANS: u32 = 30;
/// How long a file must stay unchanged before the objects removed from it are pruned. A
/// half-written file may be valid YAML that lacks some of its objects.
const PRUNE_AFTER: Duration = Duration::from_secs(15);
const BACKOFF: Backoff = Backoff::new(POLL, Duration::from_secs(60));
/// The number of failed attempts after which a transient failure is reported.
const FAILURES_BEFORE_REPORT: u32 = 3;
/// An unchanged failure is reported again after this time, so that its Event does not expire.
const REPORT_AGAIN_AFTER: Duration = Duration::from_secs(600);

/// Progress with one version of one file.
struct Tracked {
    /// The scan's result for the file, which identifies the version.
    found: Scanned,
    /// When the next attempt is due: to apply the file or, once it is applied, to prune it.
    /// `None` if there is nothing left to do.
    due: Option<Instant>,
    /// When this version was first tracked.
    since: Instant,
    progress: Progress,
    /// The checksum of the file's content, once all objects are applied and only pruning is left.
    applied_checksum: Option<String>,
    /// The file cannot be read or parsed.
    broken: bool,
    failures: u32,
    /// The failure that was last reported as an Event, and when.
    reported: Option<(String, Instant)>,
    warning: Option<Warning>,
}

struct Watcher {
    dir: PathBuf,
    events: Recorder,
    files: BTreeMap<String, Tracked>,
    /// Whether this server may still be listed in the inventory of a file that was deleted here.
    has_stale_inventories: bool,
}

/// Polls `dir`, and applies and prunes its files. It never returns. An edited file goes through
/// these steps:
///
/// ```text
///  0 s    a scan sees the change: `track` forgets the old version
///  1 s    the next scan sees the same file: `track` adds it, and `apply_due` applies it
/// 16 s    `prune_due` deletes the objects that were removed from the file
/// ```
///
/// If applying or pruning fails, `Tracked::handle_failure` schedules a retry.
pub(crate) async fn follow(api: Arc<ApiServer>, server: String, dir: PathBuf) {
    let mut watcher = Watcher {
        dir,
        events: Recorder {
            api,
            server,
            kind: "Manifest",
        },
        files: BTreeMap::new(),
        has_stale_inventories: true,
    };
    caravel_host::blocking(|| warn_if_world_writable(&watcher.dir));
    let mut previous = Listing::new();
    // The number of scans in a row that differed from the scan before them.
    let mut unsettled = 0;
    loop {
        let dir = watcher.dir.clone();
        // The supervisor reports this loop as stalled if the scan hangs.
        let stall_guard = caravel_supervisor::busy();
        let listing = caravel_host::try_spawn_blocking(move || scan::scan(&dir)).await;
        let listing = listing.ok().flatten();
        drop(stall_guard);
        // There is no listing if the directory does not exist.
        if let Some(listing) = &listing {
            watcher.track(&previous, listing);
            let settled = *listing == previous;
            if settled && watcher.has_stale_inventories {
                // After an error, the next scan tries again.
                let result = watcher.forget_deleted(listing).await;
                watcher.has_stale_inventories = result.is_err();
            }
            // Do not prune while the directory is changing: an object that was removed from one
            // file may be moving to another that is still being written.
            unsettled = if settled {
                0
            } else {
                MAX_UNSETTLED_SCANS.min(unsettled + 1)
            };
            let may_prune = settled || unsettled == MAX_UNSETTLED_SCANS;
            Box::pin(watcher.apply_due()).await;
            if may_prune {
                Box::pin(watcher.prune_due()).await;
            }
        }
        previous = listing.unwrap_or_default();
        tokio::time::sleep(if previous.is_empty() { IDLE_POLL } else { POLL }).await;
    }
}

impl Watcher {
    /// Stops tracking files that have changed or were deleted. Starts tracking those that are the
    /// same in both scans.
    fn track(&mut self, previous: &Listing, listing: &Listing) {
        if previous.keys().any(|name| !listing.contains_key(name)) {
            self.has_stale_inventories = true;
        }
        self.files
            .retain(|name, file| listing.get(name) == Some(&file.found));
        for (name, found) in listing {
            if previous.get(name) == Some(found) && !self.files.contains_key(name) {
                let file = Tracked {
                    found: found.clone(),
                    due: Some(Instant::now()),
                    since: Instant::now(),
                    progress: Progress::default(),
                    applied_checksum: None,
                    broken: false,
                    failures: 0,
                    reported: None,
                    warning: None,
                };
                self.files.insert(name.clone(), file);
            }
        }
    }

    /// Removes this server from the inventories of files that are no longer in its directory. The
    /// objects of those files are not deleted.
    async fn forget_deleted(&self, listing: &Listing) -> anyhow::Result<()> {
        let (store, server) = (self.events.api.store(), &self.events.server);
        let unreadable = listing
            .iter()
            .filter(|(_, found)| matches!(found, Scanned::Unreadable(_)));
        let unreadable: Vec<&String> = unreadable.map(|(name, _)| name).collect();
        for stored in inventory::all(&store.snapshot())? {
            let path = Path::new(&stored.path);
            // A file below an unreadable directory may still exist.
            let hides_file = |name: &&String| *name == "." || path.starts_with(name);
            if listing.contains_key(&stored.path) || unreadable.iter().any(hides_file) {
                continue;
            }
            let members = caravel_peers::roster::living(&store.snapshot())?;
            let leave = |record: &mut inventory::Inventory| {
                record.keep_members(&members);
                record.servers.remove(server);
            };
            inventory::update(store, &stored.path, leave).await?;
        }
        Ok(())
    }

    async fn apply_due(&mut self) {
        let (events, now) = (&self.events, Instant::now());
        let (api, server) = (&events.api, events.server.as_str());
        for (name, file) in &mut self.files {
            let is_due = file.due.is_some_and(|due| due <= now);
            if file.applied_checksum.is_some() || !is_due {
                continue;
            }
            let deploy = Deploy {
                api,
                server,
                events,
                name,
            };
            let outcome = match &file.found {
                Scanned::File(path, stamp) => deploy.apply(path, *stamp, &mut file.progress).await,
                // A `.skip` file disables this manifest.
                Scanned::Skipped => Ok(Outcome::Incomplete),
                Scanned::Unreadable(why) => Err(Failure::unreadable(why)),
            };
            file.broken = outcome
                .as_ref()
                .is_err_and(Failure::is_unreadable_or_invalid);
            let file_label = describe_file(&self.dir, name, server);
            if outcome.is_ok() {
                file.warning = None;
            }
            match outcome {
                Ok(Outcome::Applied(checksum)) => {
                    file.applied_checksum = Some(checksum);
                    file.failures = 0;
                    file.due = Some(file.since + PRUNE_AFTER);
                    let message = format!("Applied {file_label}");
                    events.normal(name, "AppliedManifest", &message).await;
                }
                // The file is skipped, empty or being written. Wait for its next version.
                Ok(Outcome::Incomplete) => file.due = None,
                Err(failure) => {
                    file.handle_failure(events, name, &file_label, &failure)
                        .await
                }
            }
        }
    }

    async fn prune_due(&mut self) {
        let (events, now) = (&self.events, Instant::now());
        let (api, server) = (&events.api, events.server.as_str());
        // A broken file postpones all pruning, because the removed objects may have moved into it.
        let broken_file = self.files.iter().find(|(_, file)| file.broken);
        let broken_name = broken_file.map(|(name, _)| name.clone());
        let mut finished = Vec::new();
        for (name, file) in &mut self.files {
            let is_due = file.due.is_some_and(|due| due <= now);
            if !is_due {
                continue;
            }
            let Some(checksum) = file.applied_checksum.as_deref() else {
                continue;
            };
            let deploy = Deploy {
                api,
                server,
                events,
                name,
            };
            let file_label = describe_file(&self.dir, name, server);
            match deploy
                .prune(checksum, broken_name.as_deref(), &mut file.progress)
                .await
            {
                Ok(()) => {
                    file.due = None;
                    file.warning = None;
                    finished.push((name, file_label));
                }
                Err(failure) => {
                    file.handle_failure(events, name, &file_label, &failure)
                        .await
                }
            }
        }
        if finished.is_empty() {
            return;
        }
        // Check for duplicates only after pruning, when an object that moved is no longer listed
        // for its old file.
        let all = inventory::all(&api.store().snapshot()).unwrap_or_default();
        let duplicates = inventory::duplicates(&all);
        for (name, file_label) in finished {
            if let Some((object, other)) = duplicates.get(name.as_str()) {
                let message = format!(
                    "{file_label}: {} {:?} is also in {other}; the file that is applied last replaces the other's fields",
                    object.kind, object.name
                );
                events.warning(name, "DuplicateObject", &message).await;
            }
        }
    }
}

/// Warns if any user can write to `dir`, because manifests are applied with an administrator's
/// rights.
fn warn_if_world_writable(dir: &Path) {
    if dir
        .metadata()
        .is_ok_and(|metadata| metadata.permissions().mode() & 0o002 != 0)
    {
        let dir = dir.display();
        let message =
            format!("every user of this machine can write to {dir}, and so administer the cluster");
        Warning::problem(
            message,
            format!("run `chmod o-w {dir}`, and restart the server"),
        )
        .until_restart();
    }
}

fn describe_file(dir: &Path, name: &str, server: &str) -> String {
    format!("{} on {server}", dir.join(name).display())
}

impl Tracked {
    /// Schedules a retry, and reports the failure as a warning and as an Event.
    async fn handle_failure(
        &mut self,
        events: &Recorder,
        name: &str,
        file_label: &str,
        failure: &Failure,
    ) {
        self.failures = self.failures.saturating_add(1);
        self.due = Some(Instant::now() + BACKOFF.delay(self.failures));
        if failure.transient && self.failures < FAILURES_BEFORE_REPORT {
            return;
        }
        let message = format!("the manifest {file_label} is not applied: {}", failure.why);
        self.warning = Some(Warning::problem(message, "correct or remove the file"));
        let is_recently_reported = |(why, at): &(String, Instant)| {
            *why == failure.why && at.elapsed() < REPORT_AGAIN_AFTER
        };
        if self.reported.as_ref().is_some_and(is_recently_reported) {
            return;
        }
        self.reported = Some((failure.why.clone(), Instant::now()));
        let message = format!("{file_label}: {}", failure.why);
        events.warning(name, failure.reason, &message).await;
    }
}
