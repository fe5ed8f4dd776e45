//! Applies the files in the server's `manifests/` directory, at start and whenever one changes. See docs/manifests.md.
//!
//! Follows k3s's `pkg/deploy`. Every server applies its own directory; [`inventory`] keeps servers from undoing each other's work.

mod deploy;
mod inventory;
mod objects;
mod parse;
mod scan;

use crate::config::ServerConfig;
use crate::event::Recorder;
use caravel_apiserver::ApiServer;
use deploy::{Deploy, Failure, Outcome};
use scan::{Found, Listing};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Between scans of a directory that has files. A change counts once two scans in a row have seen it.
const POLL: Duration = Duration::from_secs(1);
const IDLE_POLL: Duration = Duration::from_secs(5);
/// Scans for which a directory that keeps changing delays deletions.
const MAX_UNSETTLED: u32 = 30;
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// A transient failure is reported from this attempt on.
const REPORT_FROM: u32 = 3;
/// An unchanged failure is reported again before its event expires.
const REMIND: Duration = Duration::from_secs(600);

/// Progress with one version of one file.
struct Tracked {
    found: Found,
    /// `None`: there is nothing left to do.
    due: Option<Instant>,
    applied: BTreeSet<usize>,
    failures: u32,
    reported: Option<(String, Instant)>,
}

struct Watcher {
    dir: PathBuf,
    events: Recorder,
    files: BTreeMap<String, Tracked>,
    /// Whether an inventory may name this server for a file that it no longer has.
    stale: bool,
}

/// Never returns.
pub(crate) async fn follow(api: Arc<ApiServer>, config: ServerConfig) {
    let default = config.data_dir.join("manifests");
    let mut watcher = Watcher {
        dir: config.manifests_dir.unwrap_or(default),
        events: Recorder {
            api,
            server: config.name,
            kind: "Manifest",
        },
        files: BTreeMap::new(),
        stale: true,
    };
    let (mut previous, mut unsettled) = (Listing::new(), 0);
    loop {
        let dir = watcher.dir.clone();
        let listing = tokio::task::spawn_blocking(move || scan::scan(&dir)).await;
        let listing = listing.ok().flatten();
        if let Some(listing) = &listing {
            watcher.track(&previous, listing);
            let settled = *listing == previous;
            if settled && watcher.stale {
                watcher.stale = watcher.forget_deleted(listing).await.is_err();
            }
            // An object may be moving to a file that is still being written.
            unsettled = if settled {
                0
            } else {
                MAX_UNSETTLED.min(unsettled + 1)
            };
            let may_prune = settled || unsettled == MAX_UNSETTLED;
            Box::pin(watcher.deploy_due(may_prune)).await;
        }
        previous = listing.unwrap_or_default();
        tokio::time::sleep(if previous.is_empty() { IDLE_POLL } else { POLL }).await;
    }
}

impl Watcher {
    fn track(&mut self, previous: &Listing, listing: &Listing) {
        self.stale |= previous.keys().any(|name| !listing.contains_key(name));
        self.files
            .retain(|name, file| listing.get(name) == Some(&file.found));
        for (name, found) in listing {
            if previous.get(name) == Some(found) && !self.files.contains_key(name) {
                let file = Tracked {
                    found: found.clone(),
                    due: Some(Instant::now()),
                    applied: BTreeSet::new(),
                    failures: 0,
                    reported: None,
                };
                self.files.insert(name.clone(), file);
            }
        }
    }

    /// Takes this server out of the inventories of files that it no longer has. Their objects stay.
    async fn forget_deleted(&self, listing: &Listing) -> anyhow::Result<()> {
        let (store, server) = (self.events.api.store(), &self.events.server);
        let unreadable = listing
            .iter()
            .filter(|(_, found)| matches!(found, Found::Unreadable(_)));
        let unreadable: Vec<&String> = unreadable.map(|(name, _)| name).collect();
        for stored in inventory::all(&store.snapshot())? {
            let path = std::path::Path::new(&stored.path);
            let hidden = |name: &&String| *name == "." || path.starts_with(name);
            if listing.contains_key(&stored.path) || unreadable.iter().any(hidden) {
                continue;
            }
            let members = caravel_peers::roster::living(&store.snapshot())?;
            let stays = |name: &String| name != server && members.iter().any(|it| it.name == *name);
            let leave = |it: &mut inventory::Inventory| it.servers.retain(|name, _| stays(name));
            inventory::update(store, &stored.path, leave).await?;
        }
        Ok(())
    }

    /// Applies all files that are due before it prunes any.
    async fn deploy_due(&mut self, may_prune: bool) {
        let (events, now) = (&self.events, Instant::now());
        let mut applied = Vec::new();
        for (name, file) in &mut self.files {
            if file.due.is_none_or(|due| due > now) {
                continue;
            }
            let (api, server) = (&events.api, events.server.as_str());
            let deploy = Deploy { api, server, name };
            let outcome = match &file.found {
                Found::File(path, stamp) => deploy.apply(path, *stamp, &mut file.applied).await,
                Found::Skipped => Ok(Outcome::Incomplete),
                Found::Unreadable(why) => Err(Failure::unreadable(why)),
            };
            let place = format!("{} on {server}", self.dir.join(name).display());
            match outcome {
                Ok(Outcome::Applied(checksum)) => applied.push((deploy, checksum, file, place)),
                Ok(Outcome::Incomplete) => file.due = None,
                Ok(Outcome::Superseded) => {
                    file.due = None;
                    let message = format!(
                        "{place} is not applied: another server has a different copy that changed later. Use the same file on all servers"
                    );
                    events.warning(name, "ManifestSuperseded", &message).await;
                }
                Err(failure) => file.failed(events, name, &place, &failure).await,
            }
        }
        if !may_prune {
            return;
        }
        for (deploy, checksum, file, place) in applied {
            match deploy.prune(&checksum).await {
                Ok(()) => {
                    file.due = None;
                    let message = format!("Applied {place}");
                    events
                        .normal(deploy.name, "AppliedManifest", &message)
                        .await;
                }
                Err(failure) => file.failed(events, deploy.name, &place, &failure).await,
            }
        }
    }
}

impl Tracked {
    async fn failed(&mut self, events: &Recorder, name: &str, place: &str, failure: &Failure) {
        let backoff = POLL.saturating_mul(2_u32.saturating_pow(self.failures));
        self.due = Some(Instant::now() + backoff.min(MAX_BACKOFF));
        self.failures = self.failures.saturating_add(1);
        let known = |(why, at): &(String, Instant)| *why == failure.why && at.elapsed() < REMIND;
        let early = failure.transient && self.failures < REPORT_FROM;
        if early || self.reported.as_ref().is_some_and(known) {
            return;
        }
        self.reported = Some((failure.why.clone(), Instant::now()));
        let message = format!("{place}: {}", failure.why);
        events.warning(name, failure.reason, &message).await;
    }
}
