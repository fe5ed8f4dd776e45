//! The state of a Raft simulation: its machines, disks, network and trace.
//!
//! The first failed check ends the run. `check_replicas` compares the replicas with a [`Model`] of
//! the store. `check_disk` verifies after a restart that a replica has not forgotten a vote that it
//! granted, or an entry that it acknowledged.

use std::collections::BTreeMap;
use std::fmt::Arguments;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::Revision;
use caravel_sim::trace::Trace;
use caravel_store::simulation::{Disk, LogPosition};
use caravel_store::{LogId, Store, Vote};
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::config::config;
use crate::model::{Model, object_digest};
use crate::network::{Network, SimTransport, describe};
use crate::totals::Totals;

/// Crashes the next replica that reaches a certain point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashTrigger {
    /// The replica has just granted a vote.
    AfterVote,
    /// The replica has just acknowledged log entries.
    AfterAppend,
}

#[derive(Clone)]
pub struct World(Arc<Inner>);

struct Inner {
    seed: u64,
    begun: Instant,
    network: Mutex<Network>,
    machines: Mutex<BTreeMap<u64, Machine>>,
    model: Mutex<Model>,
    trace: Mutex<Trace>,
    totals: Mutex<Totals>,
    disk_random: Mutex<StdRng>,
    triggers: Mutex<Vec<CrashTrigger>>,
    failed: watch::Sender<Option<String>>,
}

#[derive(Default)]
struct Machine {
    disk: Disk,
    /// Counts the starts, and so distinguishes the current process from one that has crashed.
    boot_id: u64,
    replica: Option<Store>,
    /// Whether a replica is opening the disk. Like sled's lock, it excludes a second replica.
    opening: bool,
    health: Arc<Mutex<DiskHealth>>,
    checked: CheckProgress,
    /// The newest vote that the replica has granted, which must survive a crash.
    granted: Option<Vote>,
    /// The last entry that the replica has acknowledged, with the vote of the leader that sent it.
    acknowledged: Option<(Vote, LogId)>,
}

#[derive(Clone, Copy, Default)]
pub struct DiskHealth {
    /// Writes take `1 + slow` times as long as usual.
    pub slow: u32,
    /// A write that begins before this time does not complete until then.
    pub hung_until: Option<Instant>,
}

/// How far a replica's log has been compared with the model.
#[derive(Default)]
struct CheckProgress {
    last: Option<LogId>,
    applied: Option<LogId>,
    first_unchecked_index: u64,
}

impl World {
    pub fn new(seed: u64, print: bool) -> Self {
        let network_random = StdRng::seed_from_u64(seed.wrapping_mul(8) + 1);
        let disk_random = StdRng::seed_from_u64(seed.wrapping_mul(8) + 2);
        // With every fourth seed, replicas send appends as single requests instead.
        let streams_appends = seed % 4 != 3;
        World(Arc::new(Inner {
            seed,
            begun: Instant::now(),
            network: Mutex::new(Network::new(network_random, streams_appends)),
            machines: Mutex::default(),
            model: Mutex::default(),
            trace: Mutex::new(Trace::new(print)),
            totals: Mutex::default(),
            disk_random: Mutex::new(disk_random),
            triggers: Mutex::default(),
            failed: watch::Sender::new(None),
        }))
    }

    /// Returns a random generator that is independent of the generators for other purposes.
    pub fn random(&self, purpose: u64) -> StdRng {
        StdRng::seed_from_u64(self.0.seed.wrapping_mul(1_000_003).wrapping_add(purpose))
    }

    pub fn now(&self) -> Duration {
        self.0.begun.elapsed()
    }

    pub fn network(&self) -> MutexGuard<'_, Network> {
        self.0.network.lock()
    }

    pub fn model(&self) -> MutexGuard<'_, Model> {
        self.0.model.lock()
    }

    pub fn trace(&self, what: Arguments<'_>) {
        self.0.trace.lock().line(self.now(), what);
    }

    pub fn lock_trace(&self) -> MutexGuard<'_, Trace> {
        self.0.trace.lock()
    }

    pub fn count(&self, add: impl FnOnce(&mut Totals)) {
        add(&mut self.0.totals.lock());
    }

    /// Fails the run. Only the first violation is reported.
    pub fn fail(&self, violation: String) {
        self.trace(format_args!("BROKEN {violation}"));
        self.0.failed.send_if_modified(|failed| {
            let first = failed.is_none();
            failed.get_or_insert(violation);
            first
        });
    }

    pub fn require(&self, check: Result<(), String>) {
        if let Err(violation) = check {
            self.fail(violation);
        }
    }

    pub fn failed(&self) -> watch::Receiver<Option<String>> {
        self.0.failed.subscribe()
    }

    /// Adds up the counters of the run, the model and the machines. [`Totals`] explains each one.
    pub fn totals(&self) -> Totals {
        let mut totals = self.0.totals.lock().clone();
        let model = self.model();
        totals.elections = model.elections();
        totals.membership_changes = model.membership_changes;
        // The *level* is the version of the log entry formats. A *spliced* update is a delta.
        totals.level_raises = model.level_raises;
        totals.spliced_updates = model.spliced_updates;
        // These are the writes of controllers ("loops") whose leader had been deposed.
        totals.loop_writes_deposed += model.writes_of_other_epoch;
        drop(model);
        totals.seconds = self.now().as_secs();
        let machines = self.0.machines.lock();
        let truncations = machines.values().map(|machine| machine.disk.truncations());
        totals.log_truncations += truncations.sum::<u64>();
        for store in machines.values().flat_map(|machine| &machine.replica) {
            totals.settled += store.status().settled;
        }
        totals
    }

    /// The IDs of all machines, including those that are down.
    pub fn all_ids(&self) -> Vec<u64> {
        self.0.machines.lock().keys().copied().collect()
    }

    /// The IDs of the machines whose replica is running.
    pub fn running(&self) -> Vec<u64> {
        self.ids_where(|machine| machine.alive().is_some())
    }

    fn ids_where(&self, is_wanted: impl Fn(&Machine) -> bool) -> Vec<u64> {
        let machines = self.0.machines.lock();
        let wanted = machines.iter().filter(|(_, machine)| is_wanted(machine));
        wanted.map(|(id, _)| *id).collect()
    }

    /// Returns a machine's replica and its boot ID, if it is running.
    pub fn store(&self, id: u64) -> Option<(Store, u64)> {
        let machines = self.0.machines.lock();
        let machine = machines.get(&id)?;
        Some((machine.alive()?.clone(), machine.boot_id))
    }

    pub fn boot_id(&self, id: u64) -> Option<u64> {
        let machines = self.0.machines.lock();
        let machine = machines.get(&id)?;
        machine.alive().map(|_| machine.boot_id)
    }

    pub fn is_alive(&self, id: u64, boot_id: u64) -> bool {
        self.boot_id(id) == Some(boot_id)
    }

    /// Returns the replica with the newest term among those that believe that they are the leader.
    pub fn leader(&self) -> Option<(u64, Store)> {
        let machines = self.0.machines.lock();
        let leading = machines.iter().filter_map(|(id, machine)| {
            let store = machine.alive()?;
            let epoch = (*store.leadership().borrow())?;
            Some((epoch, *id, store.clone()))
        });
        let newest = leading.max_by_key(|(epoch, ..)| *epoch);
        newest.map(|(_, id, store)| (id, store))
    }

    /// Starts the replica of a machine. An unknown `id` creates a new machine.
    pub async fn start(&self, id: u64) {
        let (disk, health, boot_id) = {
            let mut machines = self.0.machines.lock();
            let machine = machines.entry(id).or_default();
            if machine.replica.is_some() || machine.opening {
                return;
            }
            machine.opening = true;
            machine.boot_id += 1;
            machine.checked = CheckProgress::default();
            (
                machine.disk.clone(),
                machine.health.clone(),
                machine.boot_id,
            )
        };
        let transport = SimTransport {
            world: self.clone(),
            from: id,
            boot_id,
        };
        let world = self.clone();
        let latency = Arc::new(move || {
            let usual_micros = world.0.disk_random.lock().random_range(200..3_000);
            let DiskHealth { slow, hung_until } = *health.lock();
            let hang = hung_until.map_or(Duration::ZERO, |until| until - Instant::now());
            hang + Duration::from_micros(usual_micros * u64::from(1 + slow))
        });
        let opened = Store::open_simulated(config(id), Arc::new(transport), &disk, latency).await;
        let store = match opened {
            Ok(store) => store,
            Err(error) => return self.fail(format!("node {id} does not start: {error}")),
        };
        let position = store.log_position();
        self.trace(format_args!(
            "{id} starts boot {boot_id} with vote {} last {} applied {}",
            or_dash(position.vote.as_ref()),
            or_dash(position.last.as_ref()),
            or_dash(position.applied.as_ref()),
        ));
        let mut machines = self.0.machines.lock();
        let Some(machine) = machines.get_mut(&id) else {
            return;
        };
        machine.replica = Some(store.clone());
        machine.opening = false;
        let disk_check = machine.check_disk(id, position.vote, position.last);
        drop(machines);
        self.network().join(id, store.peer());
        self.require(disk_check);
        let world = self.clone();
        tokio::spawn(async move {
            let why = store.failure().await;
            if world.is_alive(id, boot_id) {
                world.fail(format!("node {id} stopped by itself: {why}"));
            }
        });
    }

    /// Cuts a machine's power. A random part of its unflushed writes survives.
    pub fn crash(&self, id: u64) {
        let mut machines = self.0.machines.lock();
        let Some(machine) = machines.get_mut(&id) else {
            return;
        };
        let Some(store) = machine.replica.take() else {
            return;
        };
        machine.disk.kill();
        let unflushed = machine.disk.unflushed();
        let surviving = self.0.disk_random.lock().random_range(0..=unflushed);
        let lost_writes = machine.disk.restore(surviving);
        drop(machines);
        self.network().leave(id);
        self.count(|totals| {
            totals.crashes += 1;
            totals.settled += store.status().settled;
            totals.lost_disk_writes += lost_writes as u64;
        });
        self.trace(format_args!(
            "{id} loses power, and {lost_writes} of {unflushed} unflushed writes"
        ));
        // The old process can no longer reach its disk or the network.
        tokio::spawn(async move { store.shutdown().await });
    }

    /// Crashes the machines whose disk has lost power by itself, after a set number of writes.
    pub fn crash_failed_disks(&self) {
        let dead = self.ids_where(|machine| machine.replica.is_some() && machine.disk.is_dead());
        for id in dead {
            self.crash(id);
        }
    }

    pub fn decommission(&self, id: u64) {
        self.crash(id);
        let machine = self.0.machines.lock().remove(&id);
        if let Some(machine) = machine {
            self.count(|totals| totals.log_truncations += machine.disk.truncations());
        }
    }

    pub fn disk(&self, id: u64) -> Option<Disk> {
        Some(self.0.machines.lock().get(&id)?.disk.clone())
    }

    /// Rolls a stopped machine back to an older disk, so its votes and entries need not survive.
    pub fn replace_disk(&self, id: u64, disk: Disk) {
        if let Some(machine) = self.0.machines.lock().get_mut(&id) {
            machine.disk = disk;
            machine.granted = None;
            machine.acknowledged = None;
        }
    }

    /// The last entry that a machine has acknowledged to a leader.
    pub fn last_acknowledged(&self, id: u64) -> Option<LogId> {
        let (_, last) = self.0.machines.lock().get(&id)?.acknowledged?;
        Some(last)
    }

    /// The handle that slows or hangs a machine's disk. It has no effect on a removed machine.
    pub fn disk_health(&self, id: u64) -> Arc<Mutex<DiskHealth>> {
        let machines = self.0.machines.lock();
        machines
            .get(&id)
            .map(|machine| machine.health.clone())
            .unwrap_or_default()
    }

    pub fn set_crash_trigger(&self, trigger: CrashTrigger) {
        self.0.triggers.lock().push(trigger);
    }

    pub fn clear_crash_triggers(&self) {
        self.0.triggers.lock().clear();
    }

    /// Crashes machine `id` if `trigger` is set, and removes the trigger.
    fn fire_crash_trigger(&self, trigger: CrashTrigger, id: u64) {
        let mut triggers = self.0.triggers.lock();
        if let Some(at) = triggers.iter().position(|set| *set == trigger) {
            triggers.remove(at);
            drop(triggers);
            let world = self.clone();
            // Yield first, so that the replica's response is sent before it crashes.
            tokio::spawn(async move {
                tokio::task::yield_now().await;
                world.crash(id);
            });
        }
    }

    /// Records that replica `id` has granted `vote`.
    pub fn record_vote(&self, id: u64, vote: Vote) {
        if let Some(machine) = self.0.machines.lock().get_mut(&id)
            && machine.granted < Some(vote)
        {
            machine.granted = Some(vote);
        }
        self.trace(format_args!("{id} grants {vote}"));
        self.fire_crash_trigger(CrashTrigger::AfterVote, id);
    }

    /// Records that replica `id` has acknowledged the log up to `last` to the leader of `vote`.
    pub fn record_append(&self, id: u64, vote: Vote, last: Option<LogId>) {
        let Some(last) = last else { return };
        let mut machines = self.0.machines.lock();
        let Some(machine) = machines.get_mut(&id) else {
            return;
        };
        // An acknowledgement is new if it goes to a newer leader, or covers more of the same log.
        let is_new = machine.acknowledged.is_none_or(|(leader_vote, known)| {
            leader_vote < vote || (leader_vote == vote && known.index < last.index)
        });
        if is_new {
            machine.acknowledged = Some((vote, last));
        }
        drop(machines);
        if is_new {
            self.fire_crash_trigger(CrashTrigger::AfterAppend, id);
        }
    }

    /// Compares the log and the state of every running replica with the model.
    pub fn check_replicas(&self) {
        self.crash_failed_disks();
        let new_lines = match self.compare_with_model() {
            Ok(lines) => lines,
            Err(violation) => return self.fail(violation),
        };
        self.count(|totals| totals.checks += 1);
        for line in new_lines {
            self.trace(format_args!("{line}"));
        }
    }

    /// Returns lines for the trace, or the first violation.
    fn compare_with_model(&self) -> Result<Vec<String>, String> {
        let mut machines = self.0.machines.lock();
        let mut model = self.model();
        // The model learns new entries from a log, so replicas that got only a snapshot go last.
        let mut ordered = Vec::from_iter(machines.iter_mut());
        ordered.sort_by_cached_key(|(_, machine)| machine.is_applied_unlogged(model.next_index()));
        let mut lines = Vec::new();
        for (&id, machine) in ordered {
            let Some(store) = machine.alive().cloned() else {
                continue;
            };
            let position = store.log_position();
            check_log(id, &store, &position, &mut machine.checked, &mut model)?;
            if let Some(applied) = position.applied
                && position.applied != machine.checked.applied
            {
                lines.extend(check_state(id, &store, applied, &mut model)?);
                machine.checked.applied = Some(applied);
            }
            // `record_leader` fails if a replica that has restarted leads its old term again.
            if let Some(epoch) = *store.leadership().borrow() {
                let is_new = model.record_leader((epoch.term, epoch.node), machine.boot_id)?;
                if is_new {
                    lines.push(format!("{id} leads in term {}", epoch.term));
                }
            }
        }
        Ok(lines)
    }

    /// Traces each replica's position in the log, to help with debugging a failure.
    pub fn trace_positions(&self) {
        for id in self.all_ids() {
            let Some((store, boot_id)) = self.store(id) else {
                self.trace(format_args!("{id} is down"));
                continue;
            };
            let (position, status) = (store.log_position(), store.status());
            self.trace(format_args!(
                "{id} in boot {boot_id}: vote {} last {} applied {} leader {:?} voters {:?}",
                or_dash(position.vote.as_ref()),
                or_dash(position.last.as_ref()),
                or_dash(position.applied.as_ref()),
                status.leader,
                status.voters
            ));
        }
    }

    /// Waits until `condition` is true, and fails the run if that takes longer than `within`.
    pub async fn wait_until(
        &self,
        what: &str,
        within: Duration,
        mut condition: impl FnMut() -> bool,
    ) -> bool {
        let deadline = Instant::now() + within;
        while !condition() {
            if Instant::now() > deadline {
                self.trace_positions();
                self.fail(format!("{what}: not within {within:?}"));
                return false;
            }
            sleep(Duration::from_millis(20)).await;
        }
        true
    }
}

impl Machine {
    /// The running replica, unless its disk has already lost power.
    fn alive(&self) -> Option<&Store> {
        self.replica.as_ref().filter(|_| !self.disk.is_dead())
    }

    /// Whether the entry at `index` is applied, but is not in the log, as after a snapshot.
    fn is_applied_unlogged(&self, index: u64) -> bool {
        let Some(store) = self.alive() else {
            return false;
        };
        let applied = store.log_position().applied;
        if applied.is_none_or(|applied| applied.index < index) {
            return false;
        }
        let entries = store.entries(index);
        entries.first().is_none_or(|(at, _)| at.index != index)
    }

    /// Checks, after a restart, that the disk has the vote and the entries that were acknowledged.
    fn check_disk(&self, id: u64, vote: Option<Vote>, last: Option<LogId>) -> Result<(), String> {
        if vote < self.granted {
            return Err(format!(
                "node {id} granted {} and has {} on its disk",
                or_dash(self.granted.as_ref()),
                or_dash(vote.as_ref())
            ));
        }
        // A newer leader may have truncated the log, so the entries are required only while the
        // vote is unchanged.
        match self.acknowledged {
            Some((leader_vote, promised)) if vote == Some(leader_vote) && last < Some(promised) => {
                Err(format!(
                    "node {id} acknowledged {promised} and has {} on its disk",
                    or_dash(last.as_ref())
                ))
            }
            _ => Ok(()),
        }
    }
}

fn or_dash<T: std::fmt::Display>(value: Option<&T>) -> String {
    value.map_or_else(|| "-".into(), ToString::to_string)
}

/// Checks that a replica's new log entries match those of the other replicas.
fn check_log(
    id: u64,
    store: &Store,
    position: &LogPosition,
    checked: &mut CheckProgress,
    model: &mut Model,
) -> Result<(), String> {
    if position.last == checked.last && position.applied == checked.applied {
        return Ok(());
    }
    // A log that has not grown may have been truncated and rewritten, so compare it again from the
    // last applied entry, which cannot change.
    let has_grown = position.last.map(|last| last.index) > checked.last.map(|last| last.index);
    if !has_grown {
        let last_applied = checked.applied.map_or(0, |applied| applied.index);
        checked.first_unchecked_index = checked.first_unchecked_index.min(last_applied);
    }
    // Start one entry earlier, to learn the first new entry's predecessor.
    let entries = store.entries(checked.first_unchecked_index.saturating_sub(1));
    let mut previous = None;
    for (at, payload) in &entries {
        if at.index >= checked.first_unchecked_index {
            model.check_logged(id, previous, at, payload)?;
        }
        previous = Some(at);
    }
    checked.last = position.last;
    checked.first_unchecked_index = position.last.map_or(0, |last| last.index + 1);
    Ok(())
}

/// Checks that a replica's state equals the model's at `applied`. Returns lines for the trace.
fn check_state(
    id: u64,
    store: &Store,
    applied: LogId,
    model: &mut Model,
) -> Result<Vec<String>, String> {
    let mut lines = Vec::new();
    // If this replica is the first to apply some entries, the model applies them too.
    if model.next_index() <= applied.index {
        for (at, payload) in store.entries(model.next_index()) {
            if at.index > applied.index {
                break;
            }
            model.apply(&at, &payload)?;
            lines.push(format!("{id} applies {at} first: {}", describe(&payload)));
        }
    }
    let snapshot = store.snapshot();
    let digest = snapshot
        .list(&caravel_api::KeyRange::all())
        .map(|entry| object_digest(&entry.key, entry.revision.0, &entry.json))
        .fold(0_u64, u64::wrapping_add);
    let Revision(revision) = snapshot.revision();
    model.check_state(id, &applied, revision, digest)?;
    // The model knows only the latest level, which is the version of the log entry formats.
    let is_at_latest_entry = applied.index + 1 == model.next_index();
    if is_at_latest_entry && store.level() != model.level() {
        let (actual, expected) = (store.level(), model.level());
        return Err(format!(
            "node {id} is at level {actual} after {applied}; it should be at {expected}"
        ));
    }
    Ok(lines)
}
