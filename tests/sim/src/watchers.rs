//! The watch clients of the Raft simulation. Like API clients, they resume on another server from
//! the last revision that they saw, and relist if that revision has expired.
//!
//! Every event is checked against the *model*, a reference implementation of the store.

use std::time::Duration;

use caravel_api::{KeyRange, Revision};
use caravel_store::{EventKind, WatchError, WatchItem};
use rand::RngExt as _;
use tokio::time::{Instant, sleep, timeout};

use crate::model::{Event, value_and_epoch};
use crate::world::World;

/// How long a client waits for an event before it checks whether its server is still running.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Client `n` seeds its random generator with this number plus `n`, and with the run's seed.
const FIRST_RANDOM_SEQUENCE: u64 = 300;

/// Runs the watch client `number`, which watches random servers until it has reached the revision
/// that is published in `end`.
pub async fn follow(world: World, number: u64, end: tokio::sync::watch::Receiver<Option<u64>>) {
    let mut random = world.random(FIRST_RANDOM_SEQUENCE + number);
    let range = match number % 3 {
        0 => KeyRange::all(),
        1 => KeyRange::prefix("/registry/core/configmaps/"),
        _ => KeyRange::prefix("/registry/core/pods/sim/"),
    };
    // `position` is the last revision that this client has seen. Each iteration of the outer loop
    // opens a watch from there on a random server. The inner loop reads that watch until the server
    // fails or it is time to switch servers.
    let mut position: Option<u64> = None;
    let is_done = |position: Option<u64>| match (position, *end.borrow()) {
        (Some(position), Some(last_revision)) => position >= last_revision,
        _ => false,
    };
    loop {
        sleep(Duration::from_millis(random.random_range(1..50))).await;
        if is_done(position) {
            return;
        }
        let running = world.running();
        if running.is_empty() {
            continue;
        }
        let node = running[random.random_range(0..running.len())];
        let Some((store, boot_id)) = world.store(node) else {
            continue;
        };
        // Skip a server that has lost contact with the quorum.
        if !*store.contact().borrow() {
            continue;
        }
        let after = *position.get_or_insert_with(|| store.snapshot().revision().0);
        let mut watch = match store.watch(range.clone(), Revision(after)).await {
            Ok(watch) => watch,
            // This server has not reached `after` yet.
            Err(WatchError::NotYet) => continue,
            Err(WatchError::Gone) => {
                world.count(|totals| totals.relists += 1);
                let current = store.snapshot().revision().0;
                // A relist must not go back to a revision before the last one that was seen.
                if current >= after {
                    position = Some(current);
                }
                continue;
            }
        };
        world.count(|totals| totals.watch_resumptions += 1);
        world.trace(format_args!("w{number} follows {node} from {after}"));
        let switch_at = Instant::now() + Duration::from_millis(random.random_range(500..15_000));
        loop {
            let polled = timeout(POLL_INTERVAL, watch.next()).await;
            if !world.is_alive(node, boot_id) || !*store.contact().borrow() {
                break;
            }
            if let Ok(next) = polled {
                let Ok(item) = next else {
                    // The watch has failed, so resume on another server.
                    break;
                };
                let revision = check_item(&world, &range, position.unwrap_or(0), &item);
                position = Some(revision);
            }
            if is_done(position) {
                return;
            }
            if Instant::now() > switch_at {
                break;
            }
        }
    }
}

/// Checks against the model that `item` is the next thing that a watch of `range` should yield
/// after the revision `after`. Returns the item's revision.
fn check_item(world: &World, range: &KeyRange, after: u64, item: &WatchItem) -> u64 {
    world.check_replicas();
    let (Revision(revision), delivered) = match item {
        WatchItem::Progress(revision) => (*revision, None),
        WatchItem::Event(event) => {
            let (value, _epoch) = value_and_epoch(&event.entry.json);
            let delivered = Event {
                key: event.entry.key.clone(),
                deleted: event.kind == EventKind::Deleted,
                value,
            };
            (event.revision, Some(delivered))
        }
    };
    let verdict = world
        .model()
        .check_watch(range, after, revision, delivered.as_ref());
    world.require(verdict);
    if delivered.is_some() {
        world.count(|totals| totals.watch_events += 1);
    }
    revision
}
