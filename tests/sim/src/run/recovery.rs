//! The last two faults of a Raft simulation: a disk that is rolled back to an older state, and the
//! reset of a cluster from its only surviving server.
//!
//! These two are injected after the random faults have ended, because a rollback is safe only while
//! another server that has the forgotten entries can be reached (ADR 51). `World` is the simulated
//! cluster. `write_counter` gives each write a unique value.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use caravel_api::{KeyRange, Revision};
use caravel_store::simulation::{self, Disk};
use caravel_store::{Links, Store, StoreConfig};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use tokio::time::{Instant, sleep};

use super::{RECOVERY_TIMEOUT, partition, write};
use crate::config::config;
use crate::network::LinkQuality;
use crate::world::World;

/// Rolls back the disk of one voter, the *victim*, so that it forgets committed writes. The victim
/// and the lagging voters are then a majority without those writes, and must not elect a leader. If
/// they did, the simulation's usual checks would find the writes lost. For the victim V, a lagging
/// voter L and an up-to-date voter U:
///
/// ```text
/// V's disk is copied, and L is cut off
/// V and U commit some writes
/// V restarts from the copy, and reaches only L   V and L must not elect a leader
/// V reaches U again
/// U crashes, in half of the runs                 the writes must still not be lost
/// ```
///
/// Returns `None` if the scenario could not be completed, which is not a failure.
pub(super) async fn roll_back(
    world: &World,
    random: &mut StdRng,
    write_counter: &mut u32,
) -> Option<()> {
    let mut voters = world.leader().map(|(_, store)| store.status().voters)?;
    if voters.len() < 2 {
        return None;
    }
    voters.shuffle(random);
    let victim = voters.pop()?;
    let lagging = &voters[..voters.len() / 2];
    let mut up_to_date = world.all_ids();
    up_to_date.retain(|id| *id != victim && !lagging.contains(id));
    world.trace(format_args!(
        "fault: {victim} is rolled back while {lagging:?} lag"
    ));
    let copy = world.disk(victim)?.copy();
    partition(world, lagging, &world.all_ids());
    // With 300 writes, the leader trims its log, and the victim will need a snapshot.
    let writes = if random.random_bool(0.2) { 300 } else { 3 };
    for _ in 0..writes {
        // An unfinished membership change may leave no quorum.
        write(world, write_counter).await?;
    }
    world.crash(victim);
    world.replace_disk(victim, copy);
    world.count(|totals| totals.rollbacks += 1);
    sleep(Duration::from_millis(random.random_range(200..2_000))).await;

    // The victim restarts while it can reach only the lagging servers. After up to a second, it can
    // reach the up-to-date servers too.
    world.network().link_quality = LinkQuality {
        lost: 0,
        ..LinkQuality::NORMAL
    };
    world.network().heal();
    partition(world, &up_to_date, &world.all_ids());
    world.start(victim).await;
    sleep(Duration::from_millis(random.random_range(0..1_000))).await;
    world.network().heal();
    partition(world, &up_to_date, lagging);
    sleep(Duration::from_secs(1)).await;
    if random.random_bool(0.5) {
        up_to_date.iter().for_each(|id| world.crash(*id));
    }
    sleep(Duration::from_secs(3)).await;
    Some(())
}

/// Cuts the power of all servers just after a write was acknowledged, and creates a new cluster
/// from one server's disk. The new cluster must have all objects. The preferred server is a
/// follower that has the write, because a follower may not know yet that the write is committed.
pub(super) async fn reset(world: &World, write_counter: &mut u32) -> anyhow::Result<()> {
    let (leader, revision) = write(world, write_counter)
        .await
        .context("no write was accepted")?;
    let expected = objects(&leader);
    let log_position = leader.log_position();
    let applied = log_position.applied;
    let all = world.all_ids();
    let follower = all
        .iter()
        .find(|id| world.last_acknowledged(**id) >= applied);
    let survivor = follower.copied().unwrap_or(leader.identity().node);
    all.iter().for_each(|id| world.crash(*id));
    world.trace(format_args!("fault: only {survivor} is left, and is reset"));

    let old = world.disk(survivor).context("the survivor has no disk")?;
    let disk = Disk::new();
    // The reset gives the cluster a new ID, so the configuration must not require the old one.
    let of_any_cluster = |id| StoreConfig {
        cluster: None,
        ..config(id)
    };
    simulation::reset(&of_any_cluster(1), &old, &disk)?;
    // Lose all unflushed writes, as if the power failed right after the reset.
    disk.restore(0);
    let links = Links::default();
    let open = async |id, disk: &Disk| {
        let latency = Arc::new(|| Duration::from_millis(1));
        let store =
            Store::open_simulated(of_any_cluster(id), links.transport(id), disk, latency).await?;
        links.join(id, store.peer());
        anyhow::Ok(store)
    };
    let first = open(1, &disk).await?;
    ensure!(
        first.identity().cluster != leader.identity().cluster,
        "the cluster ID is the old one"
    );
    // A cluster's generation rises with each restore or reset.
    ensure!(
        first.generation() > leader.generation(),
        "the generation is the old one"
    );
    // A new server joins the reset cluster. Both servers must then have the old objects.
    let second = open(2, &Disk::new()).await?;
    first.members().add(2, "server-2").await?;
    first
        .members()
        .promote(2, Instant::now() + RECOVERY_TIMEOUT)
        .await?;
    for store in [first, second] {
        ensure!(
            store.fresh_snapshot().await?.revision().0 > revision,
            "revisions are reused"
        );
        ensure!(
            objects(&store) == expected,
            "lost write: the objects differ from those of revision {revision}"
        );
        ensure!(
            store.level() == leader.level(),
            "the log format level has changed"
        );
    }
    world.count(|totals| totals.resets += 1);
    Ok(())
}

fn objects(store: &Store) -> BTreeMap<Revision, Vec<u8>> {
    let snapshot = store.snapshot();
    let range = KeyRange::prefix("/registry/core/");
    snapshot
        .list(&range)
        .map(|entry| (entry.revision, entry.json.to_vec()))
        .collect()
}
