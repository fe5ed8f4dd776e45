//! One attempt at one file: apply its objects, and later delete those that it no longer has.

use super::inventory::{self, Inventory};
use super::parse::{self, Object, Reference};
use super::{objects, scan};
use caravel_api::ApiError;
use caravel_apiserver::ApiServer;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// After this long, a failing file gives way to the others. Each of its objects may wait for a webhook's time-out.
const PATIENCE: Duration = Duration::from_secs(10);

/// Why a file is not applied. The reasons are those of k3s's events.
#[derive(Debug)]
pub(super) struct Failure {
    pub reason: &'static str,
    pub why: String,
    /// It may pass within seconds: another file's namespace or CRD is not there yet, or there is no leader.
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
            ..Self::new("ApplyManifestFailed", format!("{error:#}"))
        }
    }
}

pub(super) enum Outcome {
    /// All objects of the content with this checksum are applied.
    Applied(String),
    /// Another server's copy changed later.
    Superseded,
    /// The file is empty or has just changed: it is being written.
    Incomplete,
}

pub(super) struct Deploy<'a> {
    pub api: &'a Arc<ApiServer>,
    pub server: &'a str,
    /// The file's relative path.
    pub name: &'a str,
}

impl Deploy<'_> {
    /// `done` holds the positions of the objects that earlier attempts applied, so that a retry writes only the rest.
    pub(super) async fn apply(
        &self,
        path: &Path,
        stamp: scan::Stamp,
        done: &mut BTreeSet<usize>,
    ) -> Result<Outcome, Failure> {
        let path = path.to_owned();
        let loaded = tokio::task::spawn_blocking(move || load(&path, stamp)).await;
        let Some((checksum, all)) = loaded.map_err(Failure::unreadable)?? else {
            return Ok(Outcome::Incomplete);
        };
        let store = self.api.store();
        let references = all.iter().map(|it| it.reference.clone()).collect();
        // Recorded first, so that a crash never leaves an object that no inventory lists.
        let offer = |it: &mut Inventory| it.offer(self.server, &checksum, &references);
        if inventory::update(store, self.name, offer).await?.checksum != checksum {
            return Ok(Outcome::Superseded);
        }
        let (started, mut failures) = (Instant::now(), Vec::new());
        for (position, object) in all.into_iter().enumerate() {
            if done.contains(&position) {
                continue;
            }
            if !inventory::is_in_force(store, self.name, &checksum).await? {
                return Ok(Outcome::Superseded);
            }
            let (line, reference) = (object.line, object.reference.clone());
            let Err(error) = objects::apply(self.api, self.name, object).await else {
                done.insert(position);
                continue;
            };
            failures.push(Failure::refused(
                &format!("line {line}:"),
                &reference,
                &error,
            ));
            if started.elapsed() > PATIENCE {
                break;
            }
        }
        first_of(failures).map(|()| Outcome::Applied(checksum))
    }

    /// Deletes the objects that were removed from the file, unless some file still lists them.
    pub(super) async fn prune(&self, checksum: &str) -> Result<(), Failure> {
        let store = self.api.store();
        let own = inventory::update(store, self.name, |_| ()).await?;
        if own.checksum != checksum || own.removed.is_empty() {
            return Ok(());
        }
        let all = inventory::all(&store.snapshot())?;
        let (started, mut done, mut failures) = (Instant::now(), BTreeSet::new(), Vec::new());
        for object in &own.removed {
            if !inventory::is_in_force(store, self.name, checksum).await? {
                return Ok(());
            }
            let Err(error) = self.delete_unlisted(object, &all).await else {
                done.insert(object);
                continue;
            };
            failures.push(Failure::refused("cannot delete", object, &error));
            if started.elapsed() > PATIENCE {
                break;
            }
        }
        let forget = |it: &mut Inventory| {
            if it.checksum == checksum {
                it.removed.retain(|object| !done.contains(object));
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
    // A failed `command > file` must not delete all of the file's objects.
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
