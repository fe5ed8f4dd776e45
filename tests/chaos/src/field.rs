//! Carries out the [`Step`]s of a chaos scenario on a test cluster (a lab), and checks that each
//! took effect. Steps name a server by its *role*, an index into `roles`, where 0 is the leader.
//!
//! Meanwhile, clients send background traffic, the *load*. Their operations are logged and checked
//! afterwards. `load.mark` adds an event, such as a fault, to that log.

use crate::client::Client;
use crate::faults::{Damage, Faults, StartResult};
use crate::history::{Action, Operation, Outcome, Restored};
use crate::lab::Lab;
use crate::load::Load;
use crate::scenario::{LEADER, Step};
use anyhow::{Context as _, ensure};
use http_body_util::BodyExt as _;
use kube::client::Body;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The timeout of most waits. It is generous, because it is not a performance target.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(90);
/// With a connected majority, writes must resume within this time, even on a busy machine.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The size in bytes of the objects that fill a disk.
const BULK_BYTES: usize = 300_000;
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Tells `load.mark` that an event took the leader away. The time from such an event to the next
/// acknowledged write is measured.
const LEADER_LOST: bool = true;
const LEADER_KEPT: bool = false;

mod behind;
mod members;
mod nodes;
mod restore;

pub struct ScenarioRun<'a> {
    lab: &'a Lab,
    load: Arc<Load>,
    clients: BTreeMap<String, Client>,
    /// The servers' names as of the last [`Step::AssignRoles`], with the leader first.
    pub roles: Vec<String>,
    /// When a server was last paused, on the load's clock.
    paused_at: u64,
    /// Whether a link of the leader is cut. Only such a cut is certain to drop packets.
    is_leader_link_cut: bool,
    faults: Faults,
    /// The number of rounds that `use_up_space` has written. It is `None` unless a disk is full.
    bulk_rounds: Option<usize>,
    backup: Option<restore::Backup>,
    /// Whether the last [`Step::KillLeaderDuringSnapshot`] came only after the snapshot's transfer.
    was_kill_late: bool,
    /// An open watch, which its server must close after losing contact with the leader.
    watch: Option<http::Response<Body>>,
    pub restored: Option<Restored>,
    pub notes: Vec<String>,
}

/// Whether cutting these (from, to) links leaves the leader without a two-way majority.
fn leader_loses_quorum(links: &[(usize, usize)], servers: usize) -> bool {
    let is_cut = |from, to| links.contains(&(from, to));
    // The leader counts towards the majority, so `servers / 2` connected followers are enough.
    let followers = (1..servers).filter(|other| !is_cut(LEADER, *other) && !is_cut(*other, LEADER));
    followers.count() < servers / 2
}

impl<'a> ScenarioRun<'a> {
    pub fn new(lab: &'a Lab, load: Arc<Load>, clients: BTreeMap<String, Client>) -> Self {
        ScenarioRun {
            lab,
            load,
            clients,
            roles: vec![],
            paused_at: 0,
            is_leader_link_cut: false,
            faults: Faults::default(),
            bulk_rounds: None,
            backup: None,
            was_kill_late: false,
            watch: None,
            restored: None,
            notes: vec![],
        }
    }

    fn name_of(&self, role: usize) -> anyhow::Result<String> {
        self.roles
            .get(role)
            .cloned()
            .context("roles are not known yet, or the lab has too few servers")
    }

    fn names_of(&self, roles: &[usize]) -> anyhow::Result<Vec<String>> {
        roles.iter().map(|role| self.name_of(*role)).collect()
    }

    pub async fn step(&mut self, step: &Step) -> anyhow::Result<()> {
        match step {
            Step::AssignRoles => self.roles = self.wait_for_roles().await?,
            Step::Kill(roles) => {
                let names = self.names_of(roles)?;
                let what = format!("killed {names:?}");
                // Every scenario that kills servers kills the leader too.
                self.kill(&names, what, LEADER_LOST).await?;
            }
            Step::Stop(role) => self.stop(*role).await?,
            Step::Start(roles) => {
                for name in self.names_of(roles)? {
                    self.lab.run("start", &[&name]).await?;
                }
            }
            Step::Pause(role) => self.pause(*role).await?,
            Step::Resume(role) => self.resume(*role).await?,
            Step::CutLinks(links) => self.cut_links(links).await?,
            Step::DelayLinks(pairs) => {
                for (a, b) in pairs {
                    let (a, b) = (self.name_of(*a)?, self.name_of(*b)?);
                    let link = [&a, &b, "300ms", "--jitter=60ms", "--loss=2"];
                    self.lab.run("delay", &link).await?;
                }
            }
            Step::ExpectSameLeader => {
                let (former, status) = (self.name_of(LEADER)?, self.lab.status().await?);
                ensure!(status.leader() == Some(&former), "{former} no longer leads");
            }
            Step::HealAll => self.heal_all_links().await?,
            Step::HealPair(a, b) => {
                let (a, b) = (self.name_of(*a)?, self.name_of(*b)?);
                self.lab.run("heal", &[&a, &b]).await?;
                self.load.mark(format!("healed {a} and {b}"), LEADER_KEPT);
            }
            Step::AwaitOtherLeader => self.wait_for_other_leader().await?,
            Step::AwaitWrites(count) => self.wait_for_writes(*count).await?,
            Step::ExpectNoWrites(time) => {
                let since = self.load.now();
                sleep(*time).await;
                let written = self.load.written_since(since);
                ensure!(written == 0, "{written} writes without a majority");
            }
            Step::AwaitReady => self.wait_until_ready().await?,
            Step::RunLoad(time) => sleep(*time).await,
            Step::RemoveMember(role) => self.remove(*role).await?,
            Step::Rejoin(role) => self.rejoin(*role).await?,
            Step::OpenWatch(role) => {
                let client = &self.clients[&self.name_of(*role)?];
                let watch = client.silent_watch(self.load.namespace()).await?;
                ensure!(watch.status() == 200, "a watch: {}", watch.status());
                self.watch = Some(watch);
            }
            Step::ExpectPartitioned(role) => self.check_partitioned(*role).await?,
            Step::ExpectWritesRefused => self.check_writes_refused().await?,
            Step::MoveClock(role, seconds) => self.move_clock(*role, *seconds).await?,
            Step::UseFuseDisks(roles) => self.move_to_fuse_disks(roles).await?,
            Step::DelaySyncs(role, time) => {
                let name = self.name_of(*role)?;
                self.faults.slow(&name, *time).await?;
                let what = format!("a sync of {name} takes {} ms", time.as_millis());
                self.load.mark(what, LEADER_KEPT);
            }
            Step::CutPowerLosingSome(roles) | Step::CutPowerLosingAll(roles) => {
                let loses_all = matches!(step, Step::CutPowerLosingAll(_));
                self.cut_power(self.names_of(roles)?, loses_all).await?;
            }
            Step::UseSmallDisk(role) => self.move_to_small_disk(*role).await?,
            Step::FillDisk(role) => {
                let name = self.name_of(*role)?;
                self.faults.fill(self.lab, &name).await?;
                let what = format!("filled the disk of {name}");
                self.load.mark(what, LEADER_KEPT);
                self.bulk_rounds.get_or_insert(0);
            }
            Step::FreeDisk(role) => {
                let name = self.name_of(*role)?;
                self.faults.free(self.lab, &name).await?;
                let what = format!("freed the disk of {name}");
                self.load.mark(what, LEADER_KEPT);
                self.bulk_rounds = None;
            }
            Step::DamageFiles { role, kind, trials } => {
                let name = self.name_of(*role)?;
                for damage in Damage::all(*kind, *trials) {
                    self.damage(&name, damage).await?;
                }
            }
            Step::WipeDisk(role) => self.wipe(*role).await?,
            Step::SaveBackup => self.save_backup().await?,
            Step::RestoreBackup(role) => self.restore(*role).await?,
            Step::WriteUntilLogPurged(role) => self.write_until_log_is_purged(*role).await?,
            Step::KillLeaderDuringSnapshot(role) => self.kill_leader_during_snapshot(*role).await?,
            Step::AwaitNotReadyWrite(role) => self.wait_for_not_ready_write(*role).await?,
            Step::ExpectNodesReady(time) => self.check_nodes_stay_ready(*time).await?,
            Step::RetryIfKillIsLate { round, tries } => self.retry_if_late(round, *tries).await?,
            Step::AwaitLeaderClaim(role, time) => self.wait_for_leader_claim(*role, *time).await?,
        }
        Ok(())
    }

    async fn stop(&self, role: usize) -> anyhow::Result<()> {
        let name = self.name_of(role)?;
        let leader_lost = self.lab.status().await?.leader() == Some(name.as_str());
        let since = self.load.now();
        self.lab.run("stop", &[&name]).await?;
        let what = format!("stopped {name}");
        self.load.mark_since(since, what, leader_lost);
        Ok(())
    }

    async fn pause(&mut self, role: usize) -> anyhow::Result<()> {
        let name = self.name_of(role)?;
        let since = self.load.now();
        self.lab.run("pause", &[&name]).await?;
        let what = format!("paused {name}");
        self.load.mark_since(since, what, role == LEADER);
        self.paused_at = since;
        let status = self.lab.status().await?;
        let mut paused = status.servers().filter(|host| host.paused);
        ensure!(paused.any(|host| host.name == name), "{name} is not paused");
        Ok(())
    }

    async fn cut_links(&mut self, links: &[(usize, usize)]) -> anyhow::Result<()> {
        let before = self.lab.status().await?.cuts.len();
        let since = self.load.now();
        for (from, to) in links {
            let (from, to) = (self.name_of(*from)?, self.name_of(*to)?);
            self.lab.run("cut", &["--one-way", &from, &to]).await?;
        }
        self.is_leader_link_cut |= links.iter().any(|(a, b)| *a == LEADER || *b == LEADER);
        let leader_lost = leader_loses_quorum(links, self.clients.len());
        let what = format!("cut {links:?} of {:?}", self.roles);
        self.load.mark_since(since, what, leader_lost);
        let cuts = self.lab.status().await?.cuts.len() - before;
        let wanted = links.len();
        ensure!(cuts == wanted, "{cuts} cuts instead of {wanted}");
        Ok(())
    }

    async fn heal_all_links(&mut self) -> anyhow::Result<()> {
        let cuts = self.lab.status().await?.cuts;
        let dropped: u64 = cuts.iter().map(|cut| cut.dropped).sum();
        let must_drop = std::mem::take(&mut self.is_leader_link_cut);
        ensure!(dropped > 0 || !must_drop, "the cuts dropped no packet");
        self.lab.run("heal", &[]).await?;
        self.load.mark("healed".to_owned(), LEADER_KEPT);
        Ok(())
    }

    async fn wait_for_other_leader(&mut self) -> anyhow::Result<()> {
        let former = self.name_of(LEADER)?;
        // If the leader's disk is full, the leader fails only after large writes.
        self.use_up_space(async |run: &Self| run.has_other_leader(&former).await)
            .await?;
        self.wait_until("another server leads", async |run: &Self| {
            run.has_other_leader(&former).await
        })
        .await
    }

    async fn has_other_leader(&self, former: &str) -> anyhow::Result<bool> {
        let status = self.lab.status().await?;
        Ok(status.leader().is_some_and(|leader| leader != former))
    }

    async fn wait_for_writes(&self, count: usize) -> anyhow::Result<()> {
        let since = self.load.now();
        let what = "writes are accepted";
        self.wait_at_most(RECOVERY_TIMEOUT, what, async |run: &Self| {
            Ok(run.load.written_since(since) >= count)
        })
        .await
    }

    async fn move_clock(&mut self, role: usize, seconds: i64) -> anyhow::Result<()> {
        const TOLERANCE_SECONDS: i64 = 600;
        let name = self.name_of(role)?;
        self.faults.move_clock(self.lab, &name, seconds)?;
        let server_time = self.clients[&name].clock().await?;
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?;
        let offset = server_time - now.as_secs() as i64;
        ensure!(
            (offset - seconds).abs() < TOLERANCE_SECONDS,
            "the clock of {name} differs by {offset} s and not by {seconds} s; only a program with the feature test-hooks can move it"
        );
        let what = format!("moved the clock of {name} by {seconds} s");
        self.load.mark(what, LEADER_KEPT);
        Ok(())
    }

    async fn move_to_fuse_disks(&mut self, roles: &[usize]) -> anyhow::Result<()> {
        for name in self.names_of(roles)? {
            self.lab.run("stop", &[&name]).await?;
            self.faults.move_to_fuse_disk(self.lab, &name).await?;
            self.lab.run("start", &[&name]).await?;
            self.wait_until_ready().await?;
        }
        Ok(())
    }

    async fn move_to_small_disk(&mut self, role: usize) -> anyhow::Result<()> {
        let name = self.name_of(role)?;
        self.lab.run("stop", &[&name]).await?;
        self.faults.move_to_small_disk(self.lab, &name).await?;
        self.lab.run("start", &[&name]).await?;
        self.wait_until_ready().await
    }

    /// Repeats `round` until it kills the leader in time, during a snapshot transfer.
    async fn retry_if_late(&mut self, round: &[Step], tries: usize) -> anyhow::Result<()> {
        for _ in 0..tries {
            for step in round {
                Box::pin(self.step(step)).await?;
            }
            if !self.was_kill_late {
                return Ok(());
            }
        }
        anyhow::bail!("the fault came too late {tries} times")
    }

    async fn cut_power(&mut self, names: Vec<String>, loses_all: bool) -> anyhow::Result<()> {
        for name in &names {
            // Fail any delayed `fsync`, during which the process could not be killed.
            self.faults.fail_pending_syncs(name).await?;
        }
        let what = format!("cut the power of {names:?}");
        // In every scenario, a power cut leaves no leader that has a quorum.
        self.kill(&names, what, LEADER_LOST).await?;
        for name in &names {
            let losses = self.faults.cut_power(name, loses_all).await?;
            self.notes.push(format!("{name}: {losses}"));
        }
        Ok(())
    }

    /// Kills these servers, and logs that as the event `what`.
    async fn kill(&self, names: &[String], what: String, leader_lost: bool) -> anyhow::Result<()> {
        let since = self.load.now();
        for name in names {
            self.lab.kill(name)?;
        }
        self.load.mark_since(since, what, leader_lost);
        // Unlike `Lab::kill`, the `kill` command waits until the processes have exited.
        for name in names {
            self.lab.run("kill", &[name]).await?;
        }
        let status = self.lab.status().await?;
        let survivor = status
            .servers()
            .find(|host| host.running && names.contains(&host.name));
        ensure!(survivor.is_none(), "{names:?} still run after kill -9");
        Ok(())
    }

    /// Waits for a leader, and returns the servers' names with the leader first.
    async fn wait_for_roles(&self) -> anyhow::Result<Vec<String>> {
        let end = Instant::now() + STEP_TIMEOUT;
        loop {
            let status = self.lab.status().await?;
            if let Some(leader) = status.leader() {
                let others = status.servers().filter(|host| host.name != leader);
                let mut names = vec![leader.to_owned()];
                names.extend(others.map(|host| host.name.clone()));
                return Ok(names);
            }
            ensure!(Instant::now() < end, "there is no leader");
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn wait_until(
        &self,
        what: &str,
        condition: impl AsyncFn(&Self) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        self.wait_at_most(STEP_TIMEOUT, what, condition).await
    }

    /// Polls until `condition` holds. Fails after `time`, with `what` as the message.
    async fn wait_at_most(
        &self,
        time: Duration,
        what: &str,
        condition: impl AsyncFn(&Self) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let end = Instant::now() + time;
        while !condition(self).await? {
            let seconds = time.as_secs();
            ensure!(Instant::now() < end, "not within {seconds} s: {what}");
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// If a disk is full, writes large objects until `enough` returns true. A full disk has no
    /// effect until such writes have used up the free space inside the database's own files.
    async fn use_up_space(
        &mut self,
        enough: impl AsyncFn(&Self) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let end = Instant::now() + STEP_TIMEOUT;
        while let Some(count) = self.bulk_rounds
            && !enough(self).await?
            && Instant::now() < end
        {
            for client in self.clients.values() {
                let name = format!("bulk-{count}-{}", client.server);
                client
                    .write_large(self.load.namespace(), &name, BULK_BYTES)
                    .await;
            }
            self.bulk_rounds = Some(count + 1);
        }
        Ok(())
    }

    async fn wait_until_ready(&self) -> anyhow::Result<()> {
        self.wait_until("all servers are ready", async |run: &Self| {
            for host in run.lab.status().await?.servers() {
                let client = &run.clients[&host.name];
                if host.running && !client.ready().await {
                    return Ok(false);
                }
            }
            Ok(true)
        })
        .await
    }

    /// Resumes a paused server that has requests waiting in its socket. The server may still
    /// believe that it is the leader. The later check of the load's operations shows whether the
    /// server responded correctly.
    async fn resume(&mut self, role: usize) -> anyhow::Result<()> {
        let name = self.name_of(role)?;
        let resume = async {
            let resumed_at = self.load.now();
            self.lab.run("resume", &[&name]).await?;
            self.load.mark(format!("resumed {name}"), LEADER_KEPT);
            anyhow::Ok(resumed_at)
        };
        // Poll `send` first, so that its read and its write begin before `resumed_at`.
        let send = self.load.send_to_paused(&self.clients[&name]);
        let ((), resumed_at) = tokio::join!(biased; send, resume);
        let resumed_at = resumed_at?;
        let paused_at = self.paused_at;
        // Select the operations that were sent during the pause, and returned only after it.
        let waited = move |operation: &Operation| {
            operation.server == name
                && operation.invoked >= paused_at
                && operation.invoked < resumed_at
                && operation.returned > resumed_at
        };
        let read = |operation: &Operation| waited(operation) && operation.action == Action::Read;
        let wrote = |operation: &Operation| waited(operation) && operation.action != Action::Read;
        self.wait_until(
            "the resumed server responds to the waiting reads and writes",
            async |run: &Self| Ok(run.load.count(&read) > 0 && run.load.count(&wrote) > 0),
        )
        .await?;
        let was_served = |operation: &Operation| {
            read(operation) && !matches!(operation.outcome, Outcome::Unknown | Outcome::Refused)
        };
        let was_accepted = |write: &Operation| wrote(write) && write.acknowledged().is_some();
        let (served, accepted) = (self.load.count(&was_served), self.load.count(&was_accepted));
        self.notes.push(format!(
            "sent to the leader while it was paused: {} reads ({served} served), {} writes ({accepted} accepted)",
            self.load.count(&read),
            self.load.count(&wrote)
        ));
        Ok(())
    }

    /// Checks that a partitioned server becomes unready, closes its watches, and returns 503.
    async fn check_partitioned(&mut self, role: usize) -> anyhow::Result<()> {
        let name = self.name_of(role)?;
        let client = self.clients[&name].clone();
        let begun = Instant::now();
        self.wait_until("the server says that it is not ready", async |_: &Self| {
            Ok(!client.ready().await)
        })
        .await?;
        let unready = begun.elapsed();
        let status = client.list_status(self.load.namespace()).await;
        ensure!(
            status == Some(503),
            "a read at {name} returns {status:?} instead of 503"
        );
        let watch = client.watch(self.load.namespace(), 0).await;
        let refused = watch.is_ok_and(|response| response.status() == 503);
        ensure!(refused, "{name} begins a watch");
        if let Some(mut open) = self.watch.take() {
            let ended = timeout(STEP_TIMEOUT, open.body_mut().frame()).await;
            let ended = ended.with_context(|| format!("{name} does not end its watches"))?;
            ensure!(ended.is_none(), "an open watch of {name}: {ended:?}");
        }
        self.notes.push(format!(
            "{name} was not ready after {:.1} s without a leader; reads and new watches: 503; open ones ended",
            unready.as_secs_f64()
        ));
        Ok(())
    }

    /// Checks that writes are refused with 507 while the disks are full, and that reads succeed.
    async fn check_writes_refused(&mut self) -> anyhow::Result<()> {
        let since = self.load.now();
        let refusals =
            |run: &Self| -> u64 { run.clients.values().map(Client::refused_as_full).sum() };
        let before = refusals(self);
        self.use_up_space(async |run: &Self| Ok(refusals(run) > before))
            .await?;
        let read = |operation: &Operation| {
            operation.invoked > since
                && operation.action == Action::Read
                && matches!(operation.outcome, Outcome::Done { .. })
        };
        self.wait_until(
            "writes are refused because of the full disk, and reads served",
            async |run: &Self| Ok(refusals(run) - before >= 20 && run.load.count(&read) >= 20),
        )
        .await?;
        let slowest = self.load.slowest_millis(&|operation: &Operation| {
            operation.invoked > since
                && operation.action != Action::Read
                && operation.outcome == Outcome::Refused
        });
        self.notes.push(format!(
            "while the disks were full: {} writes refused with 507, the slowest after {slowest} ms, {} reads served",
            refusals(self) - before,
            self.load.count(&read)
        ));
        Ok(())
    }

    /// Damages a server's files and restarts it. It must serve, or exit and name the damage.
    async fn damage(&mut self, name: &str, damage: Damage) -> anyhow::Result<()> {
        self.lab.run("stop", &[name]).await?;
        let description = self.faults.damage(self.lab, name, damage).await?;
        // This fails if the server exits at once, which is a valid result.
        let started = self.lab.run("start", &[name]).await;
        let client = &self.clients[name];
        let end = Instant::now() + STEP_TIMEOUT;
        let start_result = loop {
            if client.ready().await {
                break StartResult::Served;
            }
            let status = self.lab.status().await?;
            let mut exited = status.servers().filter(|host| !host.running);
            if exited.any(|host| host.name == name) {
                break StartResult::Refused;
            }
            ensure!(
                Instant::now() < end,
                "{name} neither serves nor refuses after {description}; its start: {started:?}"
            );
            sleep(POLL_INTERVAL).await;
        };
        let message = self.lab.startup_result(name)?;
        let is_repaired = message.contains("repaired: ");
        self.notes.push(match start_result {
            StartResult::Served if is_repaired => {
                format!("{description}: repaired from another server")
            }
            StartResult::Served => format!("{description}: harmless"),
            StartResult::Refused => format!("{description}: {message}"),
        });
        // A refusal must blame the files, as in "Restore the keys from a backup".
        if let StartResult::Refused = start_result {
            let damage_words = ["damaged", "sealed", "keys", "whole"];
            ensure!(
                damage_words.iter().any(|word| message.contains(word)),
                "{name} refused without saying that its files are damaged: {message}; its start: {started:?}"
            );
            self.faults.undo_damage(self.lab, name)?;
            self.lab.run("start", &[name]).await?;
        }
        self.wait_until_ready().await
    }

    /// Undoes all faults, and waits until every server is ready.
    pub async fn undo_faults(&mut self) -> anyhow::Result<()> {
        self.lab.run("heal", &[]).await?;
        for name in self.clients.keys() {
            self.lab.run("resume", &[name]).await?;
            self.faults.undo_faults(self.lab, name).await?;
            self.lab.run("start", &[name]).await?;
        }
        self.wait_until_ready().await
    }
}

#[cfg(test)]
mod tests;
