//! Applies the objects of one file in a server's `manifests` directory, and later deletes the
//! objects that were removed from the file.
//!
//! Each server has its own copy of the file, but only one copy is *in force*, normally the one that
//! was edited last. A server with a different copy changes nothing. The file's *inventory* in the
//! datastore has the checksum of the copy in force, and lists the file's objects.

use super::inventory::{self, Inventory};
use super::objects::Pruned;
use super::parse::{self, Object, Reference};
use super::{objects, scan};
use crate::control_loops::event::Recorder;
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

/// Why a file is not applied.
#[derive(Debug)]
pub(super) struct Failure {
    /// The reason of the Event, as in k3s.
    pub reason: &'static str,
    /// The message for the user.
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
    /// The file has no objects or has just changed: it is being written.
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
    /// Returns the items with their positions, starting at `next` and wrapping around. It resets
    /// `next` to 0.
    fn resume<T>(&mut self, items: impl IntoIterator<Item = T>) -> Vec<(usize, T)> {
        let mut items: Vec<_> = items.into_iter().enumerate().collect();
        let start = std::mem::take(&mut self.next).min(items.len());
        items.rotate_left(start);
        items
    }
}

/// One manifest file on the server named `server`.
pub(super) struct Deploy<'a> {
    pub api: &'a Arc<ApiServer>,
    pub server: &'a str,
    pub events: &'a Recorder,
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
        let task = caravel_host::try_spawn_blocking(move || load(&path, stamp));
        let content = match task.await {
            Ok(loaded) => loaded?,
            Err(task_error) => return Err(Failure::unreadable(task_error)),
        };
        let Some((checksum, file_objects)) = content else {
            return Ok(Outcome::Incomplete);
        };
        // Update the inventory before applying, so that a crash never leaves an object that no
        // inventory lists.
        let checksum_in_force = self.offer_copy(&checksum, &file_objects).await?;
        if checksum_in_force != checksum {
            // The newer copy overwrites the objects, so a later attempt must apply all of them.
            progress.applied.clear();
            return Err(Failure::superseded());
        }
        let store = self.api.store();
        let started = Instant::now();
        let mut failures = Vec::new();
        for (position, object) in progress.resume(file_objects) {
            if progress.applied.contains(&position) {
                continue;
            }
            // Check before each object, because another server's copy may take over meanwhile.
            if !inventory::is_in_force(store, self.name, &checksum).await? {
                return Err(Failure::superseded());
            }
            let (line, reference) = (object.line, object.reference.clone());
            match objects::apply(self.api, self.name, object).await {
                Ok(_) => {
                    progress.applied.insert(position);
                }
                Err(error) => {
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
            }
        }
        fail_if_any(failures)?;
        Ok(Outcome::Applied(checksum))
    }

    /// Puts this server's copy in force, unless another server has a newer copy. Returns the
    /// checksum of the copy that is then in force.
    async fn offer_copy(&self, checksum: &str, file_objects: &[Object]) -> Result<String, Failure> {
        let store = self.api.store();
        let references = file_objects
            .iter()
            .map(|object| object.reference.clone())
            .collect();
        let members =
            caravel_peers::roster::living(&store.snapshot()).map_err(anyhow::Error::from)?;
        let offer = |inventory: &mut Inventory| {
            // Forget the copies of servers that have left the cluster, but never this server's.
            let own_copy = inventory.servers.remove_entry(self.server);
            inventory.keep_members(&members);
            inventory.servers.extend(own_copy);
            inventory.offer(self.server, checksum, &references);
        };
        let updated = inventory::update(store, self.name, offer).await?;
        Ok(updated.checksum)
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
        let own_inventory = inventory::update(store, self.name, |_| ()).await?;
        let is_superseded = own_inventory.checksum != checksum;
        if is_superseded || own_inventory.removed.is_empty() {
            return Ok(());
        }
        if let Some(broken) = broken {
            let why = format!(
                "objects removed from it are not deleted until {broken} is fixed, since they may have moved there"
            );
            return Err(Failure::new("PruneManifestPostponed", why));
        }
        let inventories = inventory::all(&store.snapshot())?;
        let started = Instant::now();
        let mut handled = BTreeSet::new();
        let mut failures = Vec::new();
        for (position, object) in progress.resume(&own_inventory.removed) {
            if !inventory::is_in_force(store, self.name, checksum).await? {
                return Ok(());
            }
            match self.delete_unlisted(object, &inventories).await {
                Ok(()) => {
                    handled.insert(object);
                }
                Err(error) => {
                    failures.push(Failure::refused("cannot delete", object, &error));
                    if started.elapsed() > TIME_SLICE {
                        progress.next = position + 1;
                        break;
                    }
                }
            }
        }
        // Take the handled objects off the inventory's list, so that a retry skips them.
        let forget = |inventory: &mut Inventory| {
            if inventory.checksum == checksum {
                inventory.removed.retain(|object| !handled.contains(object));
            }
        };
        inventory::update(store, self.name, forget).await?;
        fail_if_any(failures)
    }

    /// Deletes `object`, unless one of the `inventories` lists it because it moved to that file.
    async fn delete_unlisted(
        &self,
        object: &Reference,
        inventories: &[Inventory],
    ) -> Result<(), ApiError> {
        let Some(location) = objects::locate_existing(self.api, object).await? else {
            return Ok(());
        };
        let mut listed = inventories.iter().flat_map(|inventory| &inventory.objects);
        if listed.any(|other| other.is(object, location.namespaced)) {
            return Ok(());
        }
        match objects::delete(self.api, object, &location).await? {
            Pruned::Deleted => tracing::info!(
                file = self.name,
                ?object,
                "deleted an object that was removed from its manifest"
            ),
            Pruned::HoldsData => {
                let Reference { kind, name, .. } = object;
                let message = format!(
                    "{kind} {name:?} was removed from the file, and is kept because it lacks the annotation {}: \"true\". If you do not need its data, delete it with kubectl",
                    objects::PRUNE
                );
                self.events.warning(self.name, "ObjectKept", &message).await;
            }
            Pruned::NotOwned => {}
        }
        Ok(())
    }
}

/// Returns the file's checksum and objects, or `None` if the file has no objects or has changed
/// since the scan.
fn load(path: &Path, stamp: scan::Stamp) -> Result<Option<(String, Vec<Object>)>, Failure> {
    let Some(bytes) = scan::read(path, stamp).map_err(Failure::unreadable)? else {
        return Ok(None);
    };
    let objects = parse::parse(&bytes).map_err(|why| Failure::new("ParseManifestFailed", why))?;
    // A failed `command > file` leaves nothing, a header or an empty list. That must not delete all
    // of the file's objects.
    Ok((!objects.is_empty()).then(|| (inventory::checksum(&bytes), objects)))
}

/// Fails with the first of `failures`, if any, and adds the number of the others to its message.
fn fail_if_any(failures: Vec<Failure>) -> Result<(), Failure> {
    let count = failures.len();
    let Some(mut first) = failures.into_iter().next() else {
        return Ok(());
    };
    if count > 1 {
        first.why += &format!(" (and {} more)", count - 1);
    }
    Err(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_without_objects_is_incomplete() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.yaml");
        for (text, is_complete) in [
            ("", false),
            (" \n", false),
            ("\u{feff}", false),
            ("# Generated\n", false),
            ("---\n# Source: chart\n---\nnull\n", false),
            (
                r#"{"apiVersion": "v1", "kind": "List", "items": []}"#,
                false,
            ),
            ("{apiVersion: v1, kind: Secret, metadata: {name: a}}", true),
        ] {
            std::fs::write(&path, text).unwrap();
            let scan::Scanned::File(_, stamp) = scan::scan(dir.path()).unwrap()["a.yaml"] else {
                panic!("the file is not found");
            };
            assert_eq!(load(&path, stamp).unwrap().is_some(), is_complete, "{text}");
        }
    }
}
