//! The chaos steps for a follower that falls so far behind that it needs a snapshot, and the step
//! that waits for a server to report itself as the leader.
//!
//! A server's `role` is its index in `roles`, the list of server names with the leader first. The
//! `lab` is the test cluster, and the `load` is the clients' traffic.

use super::{POLL_INTERVAL, STEP_TIMEOUT, ScenarioRun};
use anyhow::ensure;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// The size of the objects that fill the log.
const OBJECT_BYTES: usize = 900_000;
const CONCURRENT_WRITES: usize = 3;
/// The fewest objects that are written, so that installing the snapshot takes a while.
const MIN_WRITES: usize = 60;
/// The leader must have purged its log after this many writes.
const MAX_WRITES: usize = 2_000;

impl ScenarioRun<'_> {
    /// Writes until the leader has purged entries that the partitioned follower `role` lacks. The
    /// follower then needs a snapshot to catch up.
    pub(super) async fn write_until_log_is_purged(&mut self, role: usize) -> anyhow::Result<()> {
        let (name, leader) = (self.name_of(role)?, self.name_of(crate::scenario::LEADER)?);
        let last_index = self.clients[&name]
            .metric("caravel_raft_last_log_index")
            .await?;
        let client = self.clients[&leader].clone();
        let mut purged = 0;
        for round in 0..MAX_WRITES / CONCURRENT_WRITES {
            let mut writes = JoinSet::new();
            for index in 0..CONCURRENT_WRITES {
                let (client, namespace) = (client.clone(), self.load.namespace().to_owned());
                // Reuse `MIN_WRITES` names, so that later writes enlarge only the log.
                let object = format!("large-{}", (round * CONCURRENT_WRITES + index) % MIN_WRITES);
                writes.spawn(
                    async move { client.write_large(&namespace, &object, OBJECT_BYTES).await },
                );
            }
            // Wait for the writes. Their results do not matter, only the purged index does.
            while writes.join_next().await.is_some() {}
            purged = client.metric("caravel_raft_purged_index").await?;
            if purged > last_index && round * CONCURRENT_WRITES >= MIN_WRITES {
                self.notes.push(format!(
                    "{name} has the log up to {last_index}; {leader} has purged it up to {purged}"
                ));
                return Ok(());
            }
        }
        anyhow::bail!(
            "{name} has the log up to {last_index}, and {leader} purged only up to {purged}"
        )
    }

    /// Heals the partition, and kills the leader as soon as follower `role` begins to receive a
    /// snapshot. Sets `self.was_kill_late` if the snapshot was already installed by then.
    pub(super) async fn kill_leader_during_snapshot(&mut self, role: usize) -> anyhow::Result<()> {
        let name = self.name_of(role)?;
        // The leader may have changed while its log was being filled.
        self.reassign_roles(&name).await?;
        let leader = self.name_of(crate::scenario::LEADER)?;
        // Follow the transfer in the follower's log. Earlier transfers have left lines there, so
        // only a rise of a count is significant.
        let transfers_begun = |run: &Self| run.lab.count_log_lines(&name, "receiving a snapshot");
        let installed = |run: &Self| run.lab.count_log_lines(&name, "a snapshot was installed");
        let begun_before = transfers_begun(self)?;
        let installed_before = installed(self)?;
        self.lab.run("heal", &[]).await?;
        let is_fault = false;
        let healed_at = self.load.mark("healed".to_owned(), is_fault);
        let end = Instant::now() + STEP_TIMEOUT;
        while transfers_begun(self)? == begun_before {
            ensure!(Instant::now() < end, "{leader} sends {name} no snapshot");
            sleep(Duration::from_millis(5)).await;
        }
        let kill_began = self.load.now();
        self.lab.kill(&leader)?;
        self.was_kill_late = installed(self)? > installed_before;
        // A late kill causes an ordinary failover, which is not measured. The scenario tries again.
        let measures_recovery = !self.was_kill_late;
        let what = format!("killed {leader} while {name} catches up");
        let killed_at = self.load.mark_since(kill_began, what, measures_recovery);
        let millis = (killed_at - healed_at) / 1_000_000;
        self.notes.push(match self.was_kill_late {
            true => format!("again: {name} had its snapshot before {leader} was killed"),
            false => format!(
                "{leader} was killed {millis} ms after the cut was healed, before {name} had its snapshot"
            ),
        });
        // The signal above was sent directly, for speed. This waits until the leader has exited.
        self.lab.run("kill", &[&leader]).await.map(drop)
    }

    /// Orders `roles` again: the current leader, the partitioned `follower`, and the other servers.
    async fn reassign_roles(&mut self, follower: &str) -> anyhow::Result<()> {
        let leader_first = self.wait_for_roles().await?;
        let leader = leader_first[0].as_str();
        ensure!(
            leader != follower,
            "{follower} is the leader, although it was partitioned"
        );
        let mut roles = vec![leader.to_owned(), follower.to_owned()];
        let others = self
            .roles
            .iter()
            .filter(|server| *server != follower && *server != leader);
        roles.extend(others.cloned());
        self.roles = roles;
        Ok(())
    }

    /// Waits until `role` reports that it is the leader, or `within` has passed. Neither result is
    /// an error here. If a server wrongly claims to be the leader, the later checks of the clients'
    /// operations show whether that did any harm.
    pub(super) async fn wait_for_leader_claim(
        &mut self,
        role: usize,
        within: Duration,
    ) -> anyhow::Result<()> {
        let name = self.name_of(role)?;
        let end = Instant::now() + within;
        while Instant::now() < end {
            if self.lab.status().await?.leader() == Some(name.as_str()) {
                self.notes.push(format!("{name} says that it leads"));
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        self.notes
            .push(format!("{name} does not say that it leads"));
        Ok(())
    }
}
