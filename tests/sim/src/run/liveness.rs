//! The liveness checks at the end of a Raft simulation. High latency must not cause elections, and
//! a connected majority must serve requests whatever happens to the other links.
//!
//! The random faults of the main run heal by themselves, which could hide a livelock. As in
//! TigerBeetle's simulator, each fault in this module lasts until its check ends.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use tokio::time::{Instant, sleep};

use super::{
    add_latency, end_all_faults, replace_member, restart_crashed_after, write_and_replicate,
};
use crate::load;
use crate::world::World;

/// The longest round-trip time between servers that the manual supports.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(300);
/// The number of random partitions that are tried.
const PARTITIONS: usize = 3;
/// A server must serve this many requests in a row. Together with the pauses between them, they
/// take longer than an election timeout.
const STREAK: usize = 3;
/// The time between two of those requests.
const PAUSE: Duration = Duration::from_millis(600);
/// How long a majority may take to begin serving. It is doubled under high latency. Most of this
/// time goes into requests to servers that cannot reach the leader.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(15);

/// Grows the cluster to between three and five voters, and runs the checks. `write_counter` gives
/// each write a unique value.
pub(super) async fn check(
    world: &World,
    random: &mut StdRng,
    next_id: u64,
    write_counter: &mut u32,
) -> anyhow::Result<()> {
    // Turn off random message loss.
    world.network().link_quality.lost = 0;
    // Send AppendEntries messages as streams, as real servers do.
    let streams = std::mem::replace(&mut world.network().streams, true);
    // Five voters are twice as likely as three or four.
    let wanted: usize = random.random_range(3..=6).min(5);
    for id in (next_id..).take(wanted.saturating_sub(voters(world)?.len())) {
        // Add a voter, and remove none.
        replace_member(world.clone(), Some(id), None).await;
    }
    write_and_replicate(world, write_counter).await;
    let mut voters = voters(world)?;

    // First check: under the highest supported latency, every voter serves requests.
    add_latency(world, random, MAX_ROUND_TRIP);
    let elections = world.totals().elections;
    for &id in &voters {
        // Allow two failures. The simulation's deadlines are shorter than a real server's, and a
        // few retransmissions can exceed them.
        let mut failures = 0;
        while !serves(world, id, write_counter).await {
            failures += 1;
            ensure!(
                failures < 3,
                "server {id} does not serve under high latency"
            );
        }
    }
    // One election is allowed, because a message may be lost before the servers have adapted their
    // timeouts to the round-trip time.
    ensure!(
        world.totals().elections <= elections + 1,
        "high latency causes elections"
    );

    // Second check: a leadership transfer interrupts no server.
    check_transfer(world).await?;

    // Third check: a random majority serves, whatever happens to the other links and machines.
    for _ in 0..PARTITIONS {
        voters.shuffle(random);
        let majority = &voters[..=voters.len() / 2];
        partition_around(world, random, majority).await;
        ensure!(
            progresses(world, majority, write_counter).await,
            "the connected majority {majority:?} does not serve"
        );
        // `frozen_graphs` counts the partitions that were checked.
        world.count(|totals| totals.frozen_graphs += 1);
    }
    world.network().streams = streams;
    end_all_faults(world).await;
    Ok(())
}

fn voters(world: &World) -> anyhow::Result<Vec<u64>> {
    Ok(world
        .leader()
        .context("there is no leader")?
        .1
        .status()
        .voters)
}

/// Checks that no server loses contact with the leader during a leadership transfer. A server that
/// did would close its watches.
async fn check_transfer(world: &World) -> anyhow::Result<()> {
    let members = world.leader().context("there is no leader")?.1.members();
    let stores = voters(world)?.into_iter().filter_map(|id| world.store(id));
    // `contact` is a watch channel that says whether a server is in contact with the leader.
    let contacts = Vec::from_iter(
        stores
            .map(|(store, _)| store.contact())
            .filter(|contact| *contact.borrow()),
    );
    if members
        .transfer(None, Instant::now() + MAX_ROUND_TRIP * 4)
        .await
        .is_ok()
    {
        sleep(PAUSE).await;
        let kept_contact = contacts
            .iter()
            .all(|contact| matches!(contact.has_changed(), Ok(false)));
        ensure!(
            kept_contact,
            "a server lost contact in a leadership transfer"
        );
    }
    Ok(())
}

/// Leaves the links within `majority` intact. Cuts some of the other links at random, each
/// direction independently, and crashes some of the other machines.
async fn partition_around(world: &World, random: &mut StdRng, majority: &[u64]) {
    restart_crashed_after(world.clone(), Duration::ZERO).await;
    world.trace(format_args!(
        "fault: only {majority:?} are sure to be connected"
    ));
    world.network().heal();
    world.network().distant.clear();
    if random.random_bool(0.3) {
        add_latency(world, random, MAX_ROUND_TRIP);
    }
    let cut_probability = random.random_range(0.2..0.8);
    for from in world.all_ids() {
        if !majority.contains(&from) && random.random_bool(0.2) {
            world.crash(from);
        }
        for to in world.all_ids() {
            if !(majority.contains(&from) && majority.contains(&to))
                && random.random_bool(cut_probability)
            {
                world.trace(format_args!("{from}>{to} is cut"));
                world.network().cut(from, to);
            }
        }
    }
}

/// Whether some server of `majority` serves steadily. Not all of them have to, because a leader
/// outside `majority` may keep a quorum that excludes some of them.
async fn progresses(world: &World, majority: &[u64], write_counter: &mut u32) -> bool {
    let is_near = world.network().distant.is_empty();
    let deadline = Instant::now()
        + if is_near {
            PROGRESS_TIMEOUT
        } else {
            PROGRESS_TIMEOUT * 2
        };
    // Try one server until it has served `STREAK` times in a row. After a failure, start again with
    // the next server. A streak that has begun may run past the deadline.
    let (mut failures, mut streak) = (0, 0);
    while streak < STREAK && (streak > 0 || Instant::now() < deadline) {
        sleep(PAUSE).await;
        if serves(world, majority[failures % majority.len()], write_counter).await {
            streak += 1;
        } else {
            (failures, streak) = (failures + 1, 0);
        }
    }
    streak == STREAK
}

/// Whether server `id` serves a linearizable read and a write.
async fn serves(world: &World, id: u64, write_counter: &mut u32) -> bool {
    let Some((store, _)) = world.store(id) else {
        return false;
    };
    *write_counter += 1;
    let has_served = store.fresh_snapshot().await.is_ok()
        && load::write_markers(world, &store, *write_counter)
            .await
            .is_some();
    world.trace(format_args!("{id} serves: {has_served}"));
    has_served
}
