//! The watch clients of the Raft simulation. Like API clients, they resume on another server from
//! the last revision that they saw, and relist if that revision has expired.
//!
//! Every event is checked against the *model*, a reference implementation of the store. The `World`
//! holds the simulated servers and the model. Its method `check_replicas` compares the servers with
//! the model, and `require` records a failed check.

use std::time::Duration;

use caravel_api::{KeyRange, Revision};
use caravel_store::{EventKind, WatchError, WatchItem};
use rand::RngExt as _;
use tokio::time::{Instant, sleep, timeout};

use crate::model::{Event, value_and_epoch};
use crate::world::World;

/// How long a client waits for an event before it checks whether its server is still running.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Runs the watch client `number`, which watches random servers until it has reached the revision
/// that is published in `end`.
pub async fn follow(world: World, number: u64, end: tokio::sync::watch::Receiver<Option<u64>>) {
    // The offset gives each client a random sequence of its own.
    let mut random = world.random(300 + number);
    let range = match number % 3 {
        0 => KeyRange::all(),
        1 => KeyRange::prefix("/registry/core/configmaps/"),
        _ => KeyRange::prefix("/registry/core/pods/sim/"),
    };
    let mut position: Option<u64> = None;
    loop {
        sleep(Duration::from_millis(random.random_range(1..50))).await;
        let is_done = |position: Option<u64>| end.borrow().is_some_and(|end| position >= Some(end));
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
            Err(WatchError::NotYet) => continue,
            Err(WatchError::Gone) => {
                world.count(|totals| totals.relists += 1);
                let current = store.snapshot().revision().0;
                // A relist must not go back to a revision before the last one that was seen.
                position = (current >= after).then_some(current).or(position);
                continue;
            }
        };
        world.count(|totals| totals.watch_resumptions += 1);
        world.trace(format_args!("w{number} follows {node} from {after}"));
        let switch_at = Instant::now() + Duration::from_millis(random.random_range(500..15_000));
        loop {
            let item = timeout(POLL_INTERVAL, watch.next()).await;
            if !world.is_alive(node, boot_id) || !*store.contact().borrow() {
                break;
            }
            let from = position.unwrap_or(0);
            match item {
                // No event arrived within `POLL_INTERVAL`.
                Err(_) => {}
                Ok(Err(_)) => break,
                Ok(Ok(WatchItem::Progress(Revision(revision)))) => {
                    world.check_replicas();
                    let verdict = world.model().check_watch(&range, from, revision, None);
                    world.require(verdict);
                    position = Some(revision);
                }
                Ok(Ok(WatchItem::Event(event))) => {
                    world.check_replicas();
                    let Revision(revision) = event.revision;
                    let delivered = Event {
                        key: event.entry.key.clone(),
                        deleted: event.kind == EventKind::Deleted,
                        value: value_and_epoch(&event.entry.json).0,
                    };
                    let verdict =
                        world
                            .model()
                            .check_watch(&range, from, revision, Some(&delivered));
                    world.require(verdict);
                    world.count(|totals| totals.watch_events += 1);
                    position = Some(revision);
                }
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
