//! Log retention under slow links and hung disks. A `World` is the simulated cluster with its
//! network and disks. The Raft simulation checks two invariants:
//! - A healthy server's log stays bounded, whatever happens to the other servers.
//! - A follower whose link is faster than the write rate catches up after one snapshot.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use caravel_store::Store;
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

use super::{partition, pick_random};
use crate::config::config;
use crate::load;
use crate::world::World;

/// The seconds that a server may take to trim entries that it has applied. One request to a hung
/// follower can postpone the trimming until the request times out after four seconds.
const GRACE_SECONDS: usize = 7;
/// The test's write load overwrites this many objects in turn.
const OBJECTS: u64 = 40;
const OBJECT_BYTES: usize = 3_000;
/// The pause between writes while a follower catches up, which makes the load about 8 KB/s.
const WRITE_EVERY: Duration = Duration::from_millis(400);
/// The bytes per second of the link over which a follower catches up. A snapshot takes about 7 s at
/// this rate, during which the load writes twice the log's size limit.
const AMPLE_RATE: u64 = 20_000;
/// The bytes per second of a link that makes a follower fall behind.
const INSUFFICIENT_RATE: u64 = 2_000;
/// How long the follower may take to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(40);

pub(super) async fn hang_disk(world: World, id: u64, lasts: Duration) {
    world.count(|totals| totals.hung_disks += 1);
    let health = world.disk_health(id);
    let until = health.lock().hung_until.max(Some(Instant::now() + lasts));
    health.lock().hung_until = until;
    sleep(lasts).await;
}

pub(super) async fn slow_link(world: World, id: u64, rate: u64, lasts: Duration) {
    world.count(|totals| totals.slow_links += 1);
    world.network().slow.insert(id, rate);
    sleep(lasts).await;
    world.network().slow.remove(&id);
}

/// The state of a server at one second.
struct Sample {
    applied_index: u64,
    /// The total size of the objects.
    object_bytes: u64,
}

/// Checks every second that no server keeps more bytes of old log entries than the documented
/// bound. An entry is old if the server applied it at least [`GRACE_SECONDS`] ago.
pub(super) async fn check_log_bounds(world: World) {
    let limit = config(0).limits.log_bytes;
    // The key is a server and its boot ID. The value has one sample for each recent second in which
    // the server's disk was healthy.
    let mut recent: BTreeMap<(u64, u64), VecDeque<Sample>> = BTreeMap::new();
    loop {
        sleep(Duration::from_secs(1)).await;
        for id in world.running() {
            let Some((store, boot_id)) = world.store(id) else {
                continue;
            };
            let samples = recent.entry((id, boot_id)).or_default();
            let health = *world.disk_health(id).lock();
            // A server with an unhealthy disk need not trim its log, so its grace period restarts.
            if health.slow > 0 || health.hung_until > Some(Instant::now()) {
                samples.clear();
            }
            // Once the queue is full, its oldest sample is `GRACE_SECONDS` old. The entries that
            // were applied by then are the old ones.
            let old_index = samples.front().map_or(0, |oldest| oldest.applied_index);
            let (old_log_bytes, object_bytes) = store.log_and_object_bytes(old_index);
            let applied_index = store
                .log_position()
                .applied
                .map_or(0, |log_id| log_id.index);
            samples.push_back(Sample {
                applied_index,
                object_bytes,
            });
            if samples.len() > GRACE_SECONDS {
                // A log may exceed its limit by an eighth before it is trimmed. For a follower that
                // is catching up, it may exceed the limit by the size of all objects. The bound
                // allows the larger of the two.
                let peak_bytes = samples
                    .iter()
                    .map(|sample| sample.object_bytes)
                    .fold(0, u64::max);
                if old_log_bytes > limit + peak_bytes.max(limit / 8) {
                    world.fail(format!(
                        "log retention: server {id} keeps {old_log_bytes} bytes of log for {peak_bytes} of objects"
                    ));
                }
                samples.pop_front();
            }
        }
    }
}

/// Lets one follower fall so far behind that it needs a snapshot. It must then catch up over a slow
/// link while the writes continue.
pub(super) async fn check_sick_follower(world: &World, random: &mut StdRng) -> anyhow::Result<()> {
    let (leader, store) = world.leader().context("there is no leader")?;
    let mut followers = store.status().voters;
    followers.retain(|id| *id != leader);
    // The cluster must keep a quorum without the follower that is picked at random here.
    let Some(sick) = pick_random(random, &followers).filter(|_| followers.len() >= 2) else {
        return Ok(());
    };
    // Send appends as streams, as real servers do.
    let old_streams = std::mem::replace(&mut world.network().streams, true);
    // Turn off random message loss.
    world.network().link_quality.lost = 0;
    let mut writer = Writer {
        world,
        store,
        writes: 0,
    };
    // While the load writes quickly, the follower has a hung disk, has a slow link, or is
    // partitioned.
    let lasts = Duration::from_secs(15);
    let fault = random.random_range(0..3);
    world.trace(format_args!("fault: {sick} falls behind (variant {fault})"));
    let falls_behind = async {
        match fault {
            0 => hang_disk(world.clone(), sick, lasts).await,
            1 => slow_link(world.clone(), sick, INSUFFICIENT_RATE, lasts).await,
            _ => partition(world, &[sick], &world.all_ids()),
        }
    };
    let writes = async {
        for _ in 0..3 * OBJECTS {
            writer.write(WRITE_EVERY / 8).await;
        }
    };
    tokio::join!(biased; falls_behind, writes);
    // Now the follower must catch up, over a link that is slow but faster than the load.
    world.network().heal();
    world.network().slow.insert(sick, AMPLE_RATE);

    let (follower, _) = world.store(sick).context("the follower has stopped")?;
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    let elections = world.totals().elections;
    // The follower has caught up when it has the revision of the latest write. The revision is
    // `None` before the first write and after a failed one, and the loop then continues.
    let has_reached = |revision: Option<u64>| {
        revision.is_some_and(|revision| follower.snapshot().revision().0 >= revision)
    };
    let mut last_written = None;
    // An election ends the check, because the load would still write through the old leader.
    while !has_reached(last_written) && world.totals().elections == elections {
        ensure!(Instant::now() < deadline, "server {sick} does not catch up");
        last_written = writer.write(WRITE_EVERY).await;
    }
    let has_caught_up = has_reached(last_written);
    world.count(|totals| totals.catch_ups += u64::from(has_caught_up));
    world.network().slow.clear();
    world.network().streams = old_streams;
    // Shrink the objects again, so that the rest of the run is fast.
    for number in 0..OBJECTS {
        writer.put(number, 0).await;
    }
    Ok(())
}

/// Generates the load.
struct Writer<'a> {
    world: &'a World,
    store: Store,
    writes: u64,
}

impl Writer<'_> {
    async fn put(&mut self, number: u64, bytes: usize) -> Option<u64> {
        self.writes += 1;
        let (name, value) = (format!("large-{number}"), format!("large-{}", self.writes));
        load::write(self.world, &self.store, ("secrets", &name), &value, bytes).await
    }

    /// Overwrites the next object, and then waits for `pause`. Returns the write's revision.
    async fn write(&mut self, pause: Duration) -> Option<u64> {
        let revision = self.put(self.writes % OBJECTS, OBJECT_BYTES).await;
        sleep(pause).await;
        revision
    }
}
