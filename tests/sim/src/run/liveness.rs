//! Liveness: distance causes no election, and a connected majority serves whatever the other links do.
//!
//! Random faults heal by themselves, and so hide a livelock. As in TigerBeetle's simulator, the faults here last until the check ends.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use tokio::time::{Instant, sleep};

use super::{back, last_write, move_apart, replace, settle};
use crate::load;
use crate::world::World;

/// The greatest round trip that the manual promises.
const FAR: Duration = Duration::from_millis(300);
const GRAPHS: usize = 3;
/// A server must pass this many checks in a row, which outlast an election timeout.
const STREAK: usize = 3;
const PAUSE: Duration = Duration::from_millis(600);
/// How long a majority may take to begin serving, and twice that at a distance. Most of it goes to trying the wrong servers.
const PROGRESS: Duration = Duration::from_secs(15);

/// `unused` is the first ID that no machine has had.
pub(super) async fn check(
    world: &World,
    random: &mut StdRng,
    unused: u64,
    tries: &mut u32,
) -> anyhow::Result<()> {
    world.network().weather.lost = 0;
    // As between real servers.
    let streams = std::mem::replace(&mut world.network().streams, true);
    let wanted: usize = random.random_range(3..=6).min(5);
    for id in (unused..).take(wanted.saturating_sub(voters(world)?.len())) {
        replace(world.clone(), Some(id), None).await;
    }
    last_write(world, tries).await;
    let mut voters = voters(world)?;

    move_apart(world, random, FAR);
    let elections = world.totals().elections;
    for &id in &voters {
        // The simulation's deadlines are shorter than a server's, and a few retransmissions can exceed them.
        let mut failures = 0;
        while !serves(world, id, tries).await {
            failures += 1;
            ensure!(failures < 3, "server {id} does not serve at a distance");
        }
    }
    // The first message may be lost before any server has measured the distance.
    ensure!(
        world.totals().elections <= elections + 1,
        "distance causes elections"
    );

    hand_over(world).await?;

    for _ in 0..GRAPHS {
        voters.shuffle(random);
        let majority = &voters[..=voters.len() / 2];
        freeze(world, random, majority).await;
        ensure!(
            progresses(world, majority, tries).await,
            "the connected majority {majority:?} does not serve"
        );
        world.count(|totals| totals.frozen_graphs += 1);
    }
    world.network().streams = streams;
    settle(world).await;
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

/// No server loses contact, and with it its watches, while the leadership moves.
async fn hand_over(world: &World) -> anyhow::Result<()> {
    let members = world.leader().context("there is no leader")?.1.members();
    let stores = voters(world)?.into_iter().filter_map(|id| world.store(id));
    let contacts = Vec::from_iter(
        stores
            .map(|(store, _)| store.contact())
            .filter(|it| *it.borrow()),
    );
    if members
        .transfer(None, Instant::now() + FAR * 4)
        .await
        .is_ok()
    {
        sleep(PAUSE).await;
        let kept = contacts
            .iter()
            .all(|it| matches!(it.has_changed(), Ok(false)));
        ensure!(kept, "a server lost contact in a leadership transfer");
    }
    Ok(())
}

/// Connects `majority`. Each other link may be cut in either direction, and each other machine may be down.
async fn freeze(world: &World, random: &mut StdRng, majority: &[u64]) {
    back(world.clone(), Duration::ZERO).await;
    world.trace(format_args!(
        "fault: only {majority:?} are sure to be connected"
    ));
    world.network().heal();
    world.network().distant.clear();
    if random.random_bool(0.3) {
        move_apart(world, random, FAR);
    }
    let share = random.random_range(0.2..0.8);
    for from in world.all() {
        if !majority.contains(&from) && random.random_bool(0.2) {
            world.crash(from);
        }
        for to in world.all() {
            if !(majority.contains(&from) && majority.contains(&to)) && random.random_bool(share) {
                world.trace(format_args!("{from}>{to} is cut"));
                world.network().cut(from, to);
            }
        }
    }
}

/// Whether a server of `majority` serves steadily. Not all must: a leader outside it may keep a quorum without them.
async fn progresses(world: &World, majority: &[u64], tries: &mut u32) -> bool {
    let is_near = world.network().distant.is_empty();
    let deadline = Instant::now() + if is_near { PROGRESS } else { PROGRESS * 2 };
    let (mut failures, mut streak) = (0, 0);
    while streak < STREAK && (streak > 0 || Instant::now() < deadline) {
        sleep(PAUSE).await;
        if serves(world, majority[failures % majority.len()], tries).await {
            streak += 1;
        } else {
            (failures, streak) = (failures + 1, 0);
        }
    }
    streak == STREAK
}

/// Whether server `id` serves a linearizable read and a write.
async fn serves(world: &World, id: u64, tries: &mut u32) -> bool {
    let Some((store, _)) = world.store(id) else {
        return false;
    };
    *tries += 1;
    let serves =
        store.fresh_snapshot().await.is_ok() && load::last(world, &store, *tries).await.is_some();
    world.trace(format_args!("{id} serves: {serves}"));
    serves
}
