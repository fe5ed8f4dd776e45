//! Applies the objects of one file in a server's `manifests` directory, and later deletes the
//! objects that were removed from the file.
//!
//! Each server has its own copy of the file. The file's *inventory* in the datastore lists the
//! file's objects, and has the checksum of the copy that is *in force*. That is normally the copy
//! that was edited last. A server whose copy is not in force is *superseded*, and changes nothing.

use super::inventory::{self, Inventory};
use super::parse::{self, Object, Reference};
use super::{objects, scan};
use caravel_api::ApiError;
use caravel_apiserver::ApiServer;
use caravel_client::describe;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// An attempt with failures stops after this long, so that other files get applied. Otherwise each
/// object in the file could wait for a webhook's timeout.
const TIME_SLICE: Duration = Duration::from_secs(10);

/// Why a file is not applied. The reasons are those of k3s's events.
#[derive(Debug)]
pub(super) struct Failure {
    pub reason: &'static str,
    pub why: String,
    /// The failure may resolve within seconds: a namespace or CRD that another file creates does
    /// not exist yet, or there is no leader.
    pub transient: bool,
}

impl Failure {
    fn new(reason: &'static str, why: impl ToString) -> Self {
        Self {
            reason,
            why: why.to_string(),
            transient: false,
        }
    }

    pub(super) fn unreadable(why: impl ToString) -> Self {
        Self::new("ReadManifestFailed", why)
    }

    fn superseded() -> Self {
        let why =
            "not applied, since another server has a newer copy. Use the same file on all servers";
        Self::new("ManifestSuperseded", why)
    }

    /// Whether the file could not be read or parsed, so that its objects are unknown.
    pub(super) fn is_unreadable_or_invalid(&self) -> bool {
        matches!(self.reason, "ReadManifestFailed" | "ParseManifestFailed")
    }

    fn refused(context: &str, object: &Reference, error: &ApiError) -> Self {
        let Reference { kind, name, .. } = object;
        let why = format!("{context} {kind} {name:?}: {}", error.message);
        Self {
            transient: matches!(error.code, 404 | 409 | 429 | 503),
            ..Self::new("ApplyManifestFailed", why)
        }
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self {
            transient: true,
            ..Self::new("ApplyManifestFailed", describe(&error))
        }
    }
}

pub(super) enum Outcome {
    /// All objects of the content with this checksum are applied.
    Applied(String),
    /// The file is empty or has just changed: it is being written.
    Incomplete,
}

/// The progress of earlier attempts at one version of a file.
#[derive(Default)]
pub(super) struct Progress {
    /// The positions in the file of the objects that are applied. A retry writes only the others.
    applied: BTreeSet<usize>,
    /// Where the next attempt starts, so that a slow object does not starve those after it.
    next: usize,
}

impl Progress {
    /// The items with their positions, starting at `next` and wrapping around.
    fn resume<T>(&mut self, items: impl IntoIterator<Item = T>) -> Vec<(usize, T)> {
        let mut items: Vec<_> = items.into_iter().enumerate().collect();
        let start = std::mem::take(&mut self.next).min(items.len());
        items.rotate_left(start);
        items
    }
}

pub(super) struct Deploy<'a> {
    pub api: &'a Arc<ApiServer>,
    pub server: &'a str,
    /// The file's relative path.
    pub name: &'a str,
}

impl Deploy<'_> {
    /// Applies the file's objects. `stamp` is the file's size, inode and ctime when the directory
    /// was scanned. A file that has changed since then is `Incomplete`.
    pub(super) async fn apply(
        &self,
        path: &Path,
        stamp: scan::Stamp,
        progress: &mut Progress,
    ) -> Result<Outcome, Failure> {
        let path = path.to_owned();
        let loaded = caravel_host::try_spawn_blocking(move || load(&path, stamp)).await;
        let Some((checksum, all)) = loaded.map_err(Failure::unreadable)?? else {
            return Ok(Outcome::Incomplete);
        };
        let store = self.api.store();
        let references = all.iter().map(|object| object.reference.clone()).collect();
        let members =
            caravel_peers::roster::living(&store.snapshot()).map_err(anyhow::Error::from)?;
        // Update the inventory before applying, so that a crash never leaves an object that no
        // inventory lists.
        let offer = |record: &mut Inventory| {
            // Forget the copies of servers that have left the cluster, but never this server's.
            let own = record.servers.remove_entry(self.server);
            record.keep_members(&members);
            record.servers.extend(own);
            // Put this server's copy in force, unless another server has a newer copy.
            record.offer(self.server, &checksum, &references);
        };
        if inventory::update(store, self.name, offer).await?.checksum != checksum {
            progress.applied.clear();
            return Err(Failure::superseded());
        }
        let (started, mut failures) = (Instant::now(), Vec::new());
        for (position, object) in progress.resume(all) {
            if progress.applied.contains(&position) {
                continue;
            }
            if !inventory::is_in_force(store, self.name, &checksum).await? {
                return Err(Failure::superseded());
            }
            let (line, reference) = (object.line, object.reference.clone());
            let Err(error) = objects::apply(self.api, self.name, object).await else {
                progress.applied.insert(position);
                continue;
            };
            failures.push(Failure::refused(
                &format!("line {line}:"),
                &reference,
                &error,
            ));
            if started.elapsed() > TIME_SLICE {
                progress.next = position + 1;
                break;
            }
        }
        first_of(failures).map(|()| Outcome::Applied(checksum))
    }

    /// Deletes the objects that were removed from the file, unless another file lists them.
    ///
    /// `broken` names a file that cannot be read or parsed. If there is such a file, nothing is
    /// deleted, because the removed objects may have moved into it.
    pub(super) async fn prune(
        &self,
        checksum: &str,
        broken: Option<&str>,
        progress: &mut Progress,
    ) -> Result<(), Failure> {
        let store = self.api.store();
        // The empty update only reads the inventory.
        let own = inventory::update(store, self.name, |_| ()).await?;
        if own.checksum != checksum || own.removed.is_empty() {
            return Ok(());
        }
        if let Some(broken) = broken {
            let why = format!(
                "objects removed from it are not deleted until {broken} is fixed, since they may have moved there"
            );
            return Err(Failure::new("PruneManifestPostponed", why));
        }
        let all = inventory::all(&store.snapshot())?;
        let (started, mut done, mut failures) = (Instant::now(), BTreeSet::new(), Vec::new());
        for (position, object) in progress.resume(&own.removed) {
            if !inventory::is_in_force(store, self.name, checksum).await? {
                return Ok(());
            }
            let Err(error) = self.delete_unlisted(object, &all).await else {
                done.insert(object);
                continue;
            };
            failures.push(Failure::refused("cannot delete", object, &error));
            if started.elapsed() > TIME_SLICE {
                progress.next = position + 1;
                break;
            }
        }
        let forget = |record: &mut Inventory| {
            if record.checksum == checksum {
                record.removed.retain(|object| !done.contains(object));
            }
        };
        inventory::update(store, self.name, forget).await?;
        first_of(failures)
    }

    async fn delete_unlisted(&self, object: &Reference, all: &[Inventory]) -> Result<(), ApiError> {
        let Some(at) = objects::locate_existing(self.api, object).await? else {
            return Ok(());
        };
        let mut listed = all.iter().flat_map(|inventory| &inventory.objects);
        let is_listed = listed.any(|other| other.is(object, at.namespaced));
        if !is_listed && objects::delete(self.api, &at).await? {
            tracing::info!(
                file = self.name,
                ?object,
                "deleted an object that was removed from its manifest"
            );
        }
        Ok(())
    }
}

fn load(path: &Path, stamp: scan::Stamp) -> Result<Option<(String, Vec<Object>)>, Failure> {
    let bytes = scan::read(path, stamp).map_err(Failure::unreadable)?;
    // Ignore an empty file. A failed `command > file` leaves the file empty, and that must not
    // delete all of the file's objects.
    let Some(bytes) = bytes.filter(|bytes| !bytes.trim_ascii().is_empty()) else {
        return Ok(None);
    };
    let objects = parse::parse(&bytes).map_err(|why| Failure::new("ParseManifestFailed", why))?;
    Ok(Some((inventory::checksum(&bytes), objects)))
}

fn first_of(failures: Vec<Failure>) -> Result<(), Failure> {
    let count = failures.len();
    let Some(mut first) = failures.into_iter().next() else {
        return Ok(());
    };
    if count > 1 {
        first.why += &format!(" (and {} more)", count - 1);
    }
    Err(first)
}
