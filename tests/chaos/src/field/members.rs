//! The chaos steps in which a server is removed from the Raft cluster or loses its disk, and then
//! joins again under a new member ID.
//!
//! A `role` is an index into the scenario's list of servers. `self.lab` is the test cluster.

use super::{POLL_INTERVAL, STEP_TIMEOUT, ScenarioRun};
use anyhow::{Context as _, ensure};
use tokio::time::{Instant, sleep};

impl ScenarioRun<'_> {
    pub(super) async fn remove(&mut self, role: usize) -> anyhow::Result<()> {
        let name = self.name_of(role)?;
        let id = self.voter_id(&name).await?;
        self.remove_member(id).await?;
        // Record the removal in the timeline of the run.
        let leader_lost = false;
        self.load.mark(format!("removed {name}"), leader_lost);
        Ok(())
    }

    async fn voter_id(&self, name: &str) -> anyhow::Result<u64> {
        let voters = self.lab.voters().await?;
        let member = voters.iter().find(|(_, voter_name)| voter_name == name);
        let (id, _) = member.context("the server is not a voter")?;
        Ok(*id)
    }

    /// Removes member `id` through any server. It retries, because a server that has lost contact
    /// with the leader cannot remove a member.
    async fn remove_member(&mut self, id: u64) -> anyhow::Result<()> {
        let end = Instant::now() + STEP_TIMEOUT;
        loop {
            let command_result = self.lab.admin(&["member", "remove", &id.to_string()]).await;
            let voters = self.lab.voters().await;
            let is_still_voter =
                voters.map(|voters| voters.iter().any(|(voter_id, _)| *voter_id == id));
            match (command_result, is_still_voter) {
                // The member is gone. That is enough, even if the command has reported an error.
                (_, Ok(false)) => return Ok(()),
                // The removal or the listing has failed. Retry until the deadline.
                (Err(error), _) | (Ok(_), Err(error)) => {
                    ensure!(Instant::now() < end, "{error:#}");
                    self.notes.push(format!("tried again: {error:#}"));
                }
                (Ok(_), Ok(true)) => ensure!(Instant::now() < end, "{id} is still a voter"),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Kills a server, deletes its datastore and starts the server again. The server must not
    /// return under its old member ID. It either refuses to start or, if it still has a join token,
    /// joins as a new member.
    pub(super) async fn wipe(&mut self, role: usize) -> anyhow::Result<()> {
        let name = self.name_of(role)?;
        let old = self.voter_id(&name).await?;
        let what = format!("killed {name} to empty its disk");
        let leader_lost = false;
        self.kill(std::slice::from_ref(&name), what, leader_lost)
            .await?;
        self.lab.wipe(&name)?;
        self.lab.run("start", &[&name]).await?;
        let new_id = self.wait_for_new_id(&name, old).await?;
        match new_id {
            Some(id) => self
                .notes
                .push(format!("{name} lost its disk as {old} and joined as {id}")),
            None => {
                let message = self.lab.startup_result(&name)?;
                ensure!(
                    message.contains("is empty"),
                    "{name} refused for another reason: {message}"
                );
                self.notes
                    .push(format!("{name} lost its disk and refused: {message}"));
            }
        }
        // As with etcd, an operator must remove the old member. `caravel doctor` must print the
        // command for that. Its closing backtick keeps a longer ID from matching.
        let command = format!("caravel member remove {old}`");
        self.wait_until("the doctor names the lost member", async |run: &Self| {
            Ok(run.lab.doctor().await?.contains(&command))
        })
        .await?;
        self.remove_member(old).await?;
        if new_id.is_none() {
            self.rejoin(role).await?;
        }
        Ok(())
    }

    /// Waits until the server is a voter with another ID than `old`, and returns that ID. Returns
    /// `None` if the server exits instead.
    async fn wait_for_new_id(&self, name: &str, old: u64) -> anyhow::Result<Option<u64>> {
        let end = Instant::now() + STEP_TIMEOUT;
        loop {
            let voters = self.lab.voters().await.unwrap_or_default();
            let new = voters
                .iter()
                .find(|(id, voter_name)| voter_name == name && *id != old);
            let status = self.lab.status().await?;
            if let Some((id, _)) = new {
                return Ok(Some(*id));
            }
            let is_running = status
                .servers()
                .any(|host| host.name == name && host.running);
            if !is_running {
                return Ok(None);
            }
            ensure!(Instant::now() < end, "{name} neither joins nor refuses");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until a removed server has exited, and makes it join the cluster again with an empty
    /// disk.
    pub(super) async fn rejoin(&mut self, role: usize) -> anyhow::Result<()> {
        let name = self.name_of(role)?;
        self.wait_for_exit(&name).await?;
        self.lab.reset_with_token(&name).await?;
        self.lab.run("start", &[&name]).await?;
        self.wait_until("the server is a voter again", async |run: &Self| {
            let voters = run.lab.voters().await;
            Ok(voters.is_ok_and(|voters| voters.iter().any(|(_, voter_name)| *voter_name == name)))
        })
        .await
    }

    async fn wait_for_exit(&self, name: &str) -> anyhow::Result<()> {
        self.wait_until("the server exits by itself", async |run: &Self| {
            let status = run.lab.status().await?;
            Ok(status
                .servers()
                .any(|host| host.name == name && !host.running))
        })
        .await
    }
}
