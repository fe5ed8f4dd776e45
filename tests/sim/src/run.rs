//! Runs one seed of the Raft simulation. It starts three replicas, applies the seed's faults under
//! load, ends all faults, and then runs the final checks.
//!
//! The [`World`] holds the simulated machines and network. It compares the replicas with the
//! *model*, a reference implementation of the store.

mod liveness;
mod recovery;
mod retention;
mod stall;

use std::collections::BTreeMap;
use std::time::Duration;

use caravel_store::{Level, Store};
use caravel_support::history::Operation;
use caravel_support::linear::{self, Violation};
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::faults::{Fault, plan};
use crate::load::{self, Client};
use crate::network::LinkQuality;
use crate::totals::Totals;
use crate::watchers;
use crate::world::{CrashTrigger, World};

/// How long the cluster may take to recover after the faults have ended.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of tasks that imitate controllers, which write only through the leader.
const CONTROLLERS: u64 = 2;
const WATCHERS: u64 = 4;

pub struct Report {
    pub seed: u64,
    /// The first invariant that was violated, if any.
    pub violation: Option<String>,
    /// The hash of the trace, which is the run's log of events.
    pub hash: u64,
    /// The number of lines in the trace.
    pub lines: u64,
    pub totals: Totals,
    pub last_lines: Vec<String>,
}

/// Runs a seed. The caller must have seeded the process's randomness, and must call this on a new
/// thread.
pub fn play(seed: u64, seconds: u64, print: bool) -> anyhow::Result<Report> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()?;
    let report = runtime.block_on(async {
        let world = World::new(seed, print);
        let mut failed = world.failed();
        // The first violation ends the simulation early.
        tokio::select! {
            biased;
            _ = failed.wait_for(Option::is_some) => {}
            () = simulate(world.clone(), seconds) => {}
        }
        let violation: Option<String> = failed.borrow().clone();
        let trace = world.lock_trace();
        let (hash, lines) = (trace.hash(), trace.lines());
        let last_lines = trace.last().cloned().collect();
        drop(trace);
        Report {
            seed,
            violation,
            hash,
            lines,
            last_lines,
            totals: world.totals(),
        }
    });
    // The remaining tasks, such as the replicas, would never finish.
    runtime.shutdown_background();
    Ok(report)
}

/// Runs the five numbered phases of a seed. A failed check is recorded in `world`.
async fn simulate(world: World, seconds: u64) {
    let mut random = world.random(0);
    // 1. Form a cluster of three replicas.
    for id in 1..=3 {
        world.start(id).await;
    }
    let members = (1..=3).map(|id| (id, format!("server-{id}"))).collect();
    let Some((first, _)) = world.store(1) else {
        return;
    };
    if let Err(error) = first.form(members).await {
        return world.fail(format!("forming the cluster: {error}"));
    }
    drop(first);
    let has_leader = || world.leader().is_some();
    if !world
        .wait_until("the first leader", RECOVERY_TIMEOUT, has_leader)
        .await
    {
        return;
    }

    // 2. Start the load: clients, controllers and watchers. The watchers run until phase 5 sends
    //    them the last revision through `end_sender`.
    tokio::spawn(retention::check_log_bounds(world.clone()));
    let begun = Instant::now();
    let end = begun + Duration::from_secs(seconds);
    let mut clients = JoinSet::new();
    for number in 0..load::CLIENTS {
        clients.spawn(Client::new(&world, number).work(end));
    }
    let mut controllers = JoinSet::new();
    for number in 0..CONTROLLERS {
        controllers.spawn(load::run_controller(world.clone(), number, end));
    }
    let (end_sender, end_revision) = tokio::sync::watch::channel(None);
    let mut watchers = JoinSet::new();
    for number in 0..WATCHERS {
        watchers.spawn(watchers::follow(
            world.clone(),
            number,
            end_revision.clone(),
        ));
    }

    // 3. Inject the planned faults. Then end all faults, and wait for the load to finish.
    let faults = plan(&mut random, seconds);
    let mut effects = JoinSet::new();
    let raise_after = Duration::from_secs(random.random_range(0..seconds.max(2) / 2));
    effects.spawn(raise_level(world.clone(), begun + raise_after, end));
    // The ID of the next new machine. IDs are never reused.
    let mut next_id = 4;
    for (at, fault) in faults {
        sleep_until(begun + at).await;
        world.trace(format_args!("fault: {fault}"));
        world.count(|totals| totals.faults += 1);
        begin_fault(&world, &mut random, &mut effects, &mut next_id, fault);
    }
    sleep_until(end).await;
    while effects.join_next().await.is_some() {}
    end_all_faults(&world).await;
    let mut history = Vec::new();
    while let Some(done) = clients.join_next().await {
        history.extend(done.unwrap_or_default());
    }
    while controllers.join_next().await.is_some() {}

    // 4. Run the scenarios that bring their own faults. Before each, every member must have caught
    //    up.
    // The counter gives each write of these scenarios a unique value.
    let mut write_counter = 0;
    write_and_replicate(&world, &mut write_counter).await;
    let liveness_result = Box::pin(liveness::check(
        &world,
        &mut random,
        next_id,
        &mut write_counter,
    ))
    .await;
    world.require(liveness_result.map_err(|error| format!("liveness: {error:#}")));
    write_and_replicate(&world, &mut write_counter).await;
    let retention_result = Box::pin(retention::check_sick_follower(&world, &mut random)).await;
    world.require(retention_result.map_err(|error| format!("log retention: {error:#}")));
    write_and_replicate(&world, &mut write_counter).await;
    recovery::roll_back(&world, &mut random, &mut write_counter).await;
    end_all_faults(&world).await;

    // 5. Check that every watch reaches the last write, that no write was lost, and that the
    //    history is linearizable. Last, stop all servers, and rebuild a cluster from one disk.
    let last = write_and_replicate(&world, &mut write_counter).await;
    end_sender.send_replace(last);
    let watchers_done = timeout(RECOVERY_TIMEOUT, async {
        while watchers.join_next().await.is_some() {}
    });
    if watchers_done.await.is_err() {
        world.fail(format!("watch contract: a watch never reached {last:?}"));
    }
    world.check_replicas();
    let nothing_lost = world.model().check_nothing_lost();
    world.require(nothing_lost);
    world.require(check_linearizable(history));
    let reset = Box::pin(recovery::reset(&world, &mut write_counter)).await;
    world.require(reset.map_err(|error| format!("reset: {error:#}")));
}

/// Picks a random machine from `of`.
fn pick_random(random: &mut StdRng, of: &[u64]) -> Option<u64> {
    (!of.is_empty()).then(|| of[random.random_range(0..of.len())])
}

/// Begins `fault`. A task in `effects` carries out the rest of the fault, such as the restart after
/// a crash.
#[expect(clippy::too_many_lines, reason = "one arm for each fault")]
fn begin_fault(
    world: &World,
    random: &mut StdRng,
    effects: &mut JoinSet<()>,
    next_id: &mut u64,
    fault: Fault,
) {
    let running = world.running();
    let leader = world.leader().map(|(id, _)| id);
    let followers: Vec<u64> = running
        .iter()
        .copied()
        .filter(|id| Some(*id) != leader)
        .collect();
    // Picks the leader if `hits_leader` is true and there is a leader, and otherwise a follower.
    let choose = |hits_leader: bool, random: &mut StdRng| match leader {
        Some(leader) if hits_leader => Some(leader),
        _ => pick_random(random, &followers),
    };
    let task_world = world.clone();
    match fault {
        Fault::Crash {
            leader: hits_leader,
            writes,
            down,
        } => {
            let Some(id) = choose(hits_leader, random) else {
                return;
            };
            // With `writes`, the power fails after that many more disk writes, and otherwise now.
            if let (Some(writes), Some(disk)) = (writes, world.disk(id)) {
                disk.fail_after(writes);
            } else {
                world.crash(id);
            }
            effects.spawn(async move {
                // The machine crashes once its disk has failed, and then has no boot ID. The disk
                // may not get enough writes to fail, so stop waiting after a second.
                for _ in 0..20 {
                    sleep(Duration::from_millis(50)).await;
                    task_world.crash_failed_disks();
                    if task_world.boot_id(id).is_none() {
                        break;
                    }
                }
                task_world.crash(id);
                restart_crashed_after(task_world, down).await;
            });
        }
        Fault::CrashAll { down } => {
            running.iter().for_each(|id| world.crash(*id));
            effects.spawn(restart_crashed_after(task_world, down));
        }
        Fault::CrashVoter { down } => {
            world.set_crash_trigger(CrashTrigger::AfterVote);
            // Crashing the leader causes an election, and so a vote.
            if let Some(id) = leader {
                world.crash(id);
            }
            effects.spawn(async move {
                sleep(Duration::from_secs(2)).await;
                restart_crashed_after(task_world, down).await;
            });
        }
        Fault::CrashFollower { down } => {
            world.set_crash_trigger(CrashTrigger::AfterAppend);
            effects.spawn(async move {
                sleep(Duration::from_millis(500)).await;
                restart_crashed_after(task_world, down).await;
            });
        }
        Fault::Isolate {
            leader: hits_leader,
            lasts,
        } => {
            if let Some(id) = choose(hits_leader, random) {
                partition(world, &[id], &world.all_ids());
                effects.spawn(heal_after(task_world, lasts));
            }
        }
        Fault::Stall { lasts } => {
            if let Some(id) = leader {
                // A stall holds back the leader's messages, and starts three clients. Their numbers
                // begin at the time in ms, and are unique because faults are more than 3 ms apart.
                let first_client = world.now().as_millis() as u64;
                effects.spawn(stall::stall(task_world, first_client, id, lasts));
            }
        }
        Fault::Lag { lasts } => {
            if let Some(id) = pick_random(random, &followers) {
                partition(world, &[id], &world.all_ids());
                effects.spawn(heal_after(task_world, lasts));
            }
        }
        Fault::OneWay { from_leader, lasts } => {
            if let (Some(leader), Some(other)) = (leader, pick_random(random, &followers)) {
                let (from, to) = if from_leader {
                    (leader, other)
                } else {
                    (other, leader)
                };
                world.network().cut(from, to);
                effects.spawn(heal_after(task_world, lasts));
            }
        }
        Fault::Split { lasts } => {
            let all = world.all_ids();
            let few: Vec<u64> = all
                .iter()
                .copied()
                .filter(|_| random.random_bool(0.4))
                .collect();
            partition(world, &few, &all);
            effects.spawn(heal_after(task_world, lasts));
        }
        // All links lose, duplicate and delay more messages.
        Fault::Weather {
            lost,
            doubled,
            delayed,
            late,
            lasts,
        } => {
            world.network().link_quality = LinkQuality {
                lost,
                doubled,
                delayed,
                late,
            };
            effects.spawn(async move {
                sleep(lasts).await;
                task_world.network().link_quality = LinkQuality::NORMAL;
            });
        }
        Fault::Distance { round_trip, lasts } => {
            add_latency(world, random, round_trip);
            effects.spawn(async move {
                sleep(lasts).await;
                task_world.network().distant.clear();
            });
        }
        Fault::SlowDisk { times, lasts } => {
            if let Some(id) = pick_random(random, &running) {
                world.disk_health(id).lock().slow = times;
                effects.spawn(async move {
                    sleep(lasts).await;
                    task_world.disk_health(id).lock().slow = 0;
                });
            }
        }
        Fault::HungDisk { lasts } => {
            if let Some(id) = pick_random(random, &running) {
                effects.spawn(retention::hang_disk(task_world, id, lasts));
            }
        }
        Fault::SlowLink { rate, lasts } => {
            if let Some(id) = pick_random(random, &followers) {
                effects.spawn(retention::slow_link(task_world, id, rate, lasts));
            }
        }
        Fault::Transfer => {
            if let Some((id, store)) = world.leader() {
                effects.spawn(async move {
                    let deadline = Instant::now() + Duration::from_secs(3);
                    let moved = store.members().transfer(None, deadline).await;
                    task_world.trace(format_args!("{id} hands over: {moved:?}"));
                    if moved.is_ok() {
                        task_world.count(|totals| totals.leader_transfers += 1);
                    }
                });
            }
        }
        Fault::Replace => {
            let gone = pick_random(random, &world.all_ids());
            effects.spawn(replace_member(task_world, Some(*next_id), gone));
            *next_id += 1;
        }
        // A cluster of five or more loses a machine, and a smaller one gains a machine.
        Fault::Resize => {
            let all = world.all_ids();
            if all.len() >= 5 {
                let gone = pick_random(random, &all);
                effects.spawn(replace_member(task_world, None, gone));
            } else {
                effects.spawn(replace_member(task_world, Some(*next_id), None));
                *next_id += 1;
            }
        }
    }
}

/// Partitions the machines in `few` from the rest of `all`.
fn partition(world: &World, few: &[u64], all: &[u64]) {
    let mut network = world.network();
    for inside in few {
        for other in all.iter().filter(|other| !few.contains(other)) {
            network.cut(*inside, *other);
            network.cut(*other, *inside);
        }
    }
}

/// Sets the round-trip time of the links of either one random machine or all machines.
fn add_latency(world: &World, random: &mut StdRng, round_trip: Duration) {
    let mut distant = world.all_ids();
    if random.random_bool(0.5) {
        distant = Vec::from_iter(pick_random(random, &distant));
    }
    world.trace(format_args!("{distant:?} are {round_trip:?} away"));
    world.network().distant = distant.into_iter().map(|id| (id, round_trip)).collect();
}

async fn heal_after(world: World, lasts: Duration) {
    sleep(lasts).await;
    world.trace(format_args!("all links are healed"));
    world.network().heal();
}

/// The cluster's *level* is the version of its log entry formats. From the time `at` on, this asks
/// the leader to raise the level to the highest one, until that succeeds.
async fn raise_level(world: World, at: Instant, end: Instant) {
    sleep_until(at).await;
    while Instant::now() < end {
        let leader = world.leader().and_then(|(id, store)| {
            let epoch = *store.leadership().borrow();
            Some((id, store, epoch?))
        });
        if let Some((id, store, epoch)) = leader {
            let members = store.members().list().into_iter();
            let reports = members.map(|member| (member.id, Level::HIGHEST));
            let raised = store.raise(epoch, &reports.collect()).await;
            world.trace(format_args!("{id} raises the level: {raised:?}"));
            if raised == Ok(Level::HIGHEST) {
                return;
            }
        }
        sleep(Duration::from_millis(500)).await;
    }
}

/// Waits for `down`, and then restarts every machine that has crashed.
async fn restart_crashed_after(world: World, down: Duration) {
    sleep(down).await;
    world.crash_failed_disks();
    let running = world.running();
    for id in world.all_ids() {
        if !running.contains(&id) {
            world.start(id).await;
        }
    }
}

/// Adds `new` as a learner and promotes it to a voter, and then removes `gone` for good. Other
/// faults can make either step fail, which is not an error.
async fn replace_member(world: World, new: Option<u64>, gone: Option<u64>) {
    let deadline = Instant::now() + Duration::from_secs(20);
    if let Some(new) = new {
        world.start(new).await;
        let join = retry_on_leader(&world, deadline, |members| async move {
            members.add(new, &format!("server-{new}")).await?;
            let soon = Instant::now() + Duration::from_secs(4);
            members.promote(new, soon).await
        });
        let joined = join.await;
        world.trace(format_args!("{new} joins: {joined}"));
        if !joined {
            // `new` may have been added as a learner without being promoted.
            let removal = retry_on_leader(
                &world,
                deadline + Duration::from_secs(20),
                |members| async move { members.remove(new).await },
            );
            if removal.await && !is_member(&world, new) {
                world.decommission(new);
            }
            return;
        }
    }
    if let Some(gone) = gone {
        let removal = retry_on_leader(&world, deadline, |members| async move {
            members.remove(gone).await
        });
        let removed = removal.await;
        world.trace(format_args!("{gone} is removed: {removed}"));
        if removed && !is_member(&world, gone) {
            world.decommission(gone);
        }
    }
}

/// Whether the leader lists `id` as a member. Without a leader, `id` is assumed to be a member.
fn is_member(world: &World, id: u64) -> bool {
    world
        .leader()
        .is_none_or(|(_, store)| store.members().list().iter().any(|member| member.id == id))
}

/// Retries a membership change on the current leader until `deadline`, and returns whether it
/// succeeded. An unknown member counts as a success, because an earlier try may have removed that
/// member.
async fn retry_on_leader<F>(
    world: &World,
    deadline: Instant,
    change: impl Fn(caravel_store::Members) -> F,
) -> bool
where
    F: Future<Output = Result<(), caravel_store::MemberError>>,
{
    use caravel_store::MemberError;
    while Instant::now() < deadline {
        if let Some((_, store)) = world.leader() {
            match timeout(Duration::from_secs(6), change(store.members())).await {
                Ok(Ok(())) => return true,
                // A deposed leader may never have heard of the member. A consistent read proves
                // that this leader is current. A real server makes the same check with a write.
                Ok(Err(MemberError::Unknown(_))) => {
                    if store.fresh_snapshot().await.is_ok() {
                        return true;
                    }
                }
                // The leader refuses the change itself, so it is not retried.
                Ok(Err(MemberError::Last(_) | MemberError::Majority { .. })) => return false,
                Ok(Err(_)) | Err(_) => {}
            }
        }
        sleep(Duration::from_millis(200)).await;
    }
    false
}

async fn end_all_faults(world: &World) {
    world.trace(format_args!("all faults have ended"));
    world.clear_crash_triggers();
    world.network().distant.clear();
    world.network().heal();
    world.network().link_quality = LinkQuality::NORMAL;
    for id in world.all_ids() {
        world.disk_health(id).lock().slow = 0;
    }
    restart_crashed_after(world.clone(), Duration::ZERO).await;
}

/// Retries a write until it is acknowledged. Returns the leader and the revision.
async fn write(world: &World, write_counter: &mut u32) -> Option<(Store, u64)> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    while Instant::now() <= deadline {
        *write_counter += 1;
        if let Some((_, store)) = world.leader()
            && let Some(revision) = load::write_markers(world, &store, *write_counter).await
        {
            return Some((store, revision));
        }
        sleep(Duration::from_millis(100)).await;
    }
    None
}

/// Writes once more, and waits until every member has applied the write. Returns its revision.
async fn write_and_replicate(world: &World, write_counter: &mut u32) -> Option<u64> {
    let Some((_, revision)) = write(world, write_counter).await else {
        world.fail("no write was accepted after all faults had ended".into());
        return None;
    };
    let reached = || {
        let Some((_, leader)) = world.leader() else {
            return false;
        };
        let members = leader.members().list();
        members.iter().all(|member| {
            world
                .store(member.id)
                .is_some_and(|(store, _)| store.snapshot().revision().0 >= revision)
        })
    };
    world
        .wait_until("every member has the last write", RECOVERY_TIMEOUT, reached)
        .await;
    Some(revision)
}

fn check_linearizable(history: Vec<Operation>) -> Result<(), String> {
    let mut keys: BTreeMap<String, Vec<Operation>> = BTreeMap::new();
    for operation in history {
        keys.entry(operation.key.clone())
            .or_default()
            .push(operation);
    }
    for (key, operations) in keys {
        match linear::check(&operations) {
            // The search for a linear order may give up. That is acceptable, because these
            // operations were also checked against the model.
            Ok(()) | Err(Violation::Undecided) => {}
            Err(Violation::NoValidOrder(operation)) => {
                return Err(format!(
                    "linearizability of {key}: no order explains {operation:?}"
                ));
            }
        }
    }
    Ok(())
}
