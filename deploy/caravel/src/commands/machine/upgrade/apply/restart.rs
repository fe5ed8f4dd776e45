//! Restarts one machine's daemon with the new binary, as a step of `caravel upgrade apply`.
//!
//! The binary first runs *on trial*: the machine rolls back to its old binary unless the trial is
//! confirmed in time.
//!
//! ```text
//! Start -> Wait (until healthy for 5 s) -> Confirm -> Wait (until installed) -> Done
//! ```

use super::client::{Daemon, Failure};
use super::plan::Machine;
use super::{Upgrade, distribute};
use caravel_client::describe;
use caravel_diagnostics::plain::plain;
use caravel_rpc::cluster::v1::member::Role;
use caravel_upgrade::protocol::{Call, Status};
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(250);
/// How long the new binary must be healthy before its trial is confirmed.
const MIN_HEALTHY_TIME: Duration = Duration::from_secs(5);
/// Time added to the trial's timeout for a rollback: two shutdowns, and the old binary's start.
const ROLLBACK_TIME: Duration = Duration::from_secs(120);

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Start,
    Wait,
    Confirm,
    Done,
    RolledBack,
}

/// Decides the next step. `checksum` is that of the new binary. `old_instance` is the daemon's
/// instance ID from before the restart; a daemon picks a new ID at each start. `healthy_for` is
/// `None` unless the new binary is healthy.
fn next_step(
    status: &Status,
    checksum: &str,
    old_instance: &str,
    healthy_for: Option<Duration>,
) -> Step {
    let runs_new_binary = status.sha256 == checksum;
    if !runs_new_binary {
        let has_restarted = status.instance != old_instance;
        return if has_restarted {
            Step::RolledBack
        } else {
            Step::Start
        };
    }
    match healthy_for {
        Some(_) if !status.on_trial => Step::Done,
        // `must_lead` is set until a server has shown that the new binary works as the Raft leader.
        Some(time) if time >= MIN_HEALTHY_TIME && !status.must_lead => Step::Confirm,
        _ => Step::Wait,
    }
}

/// Restarts `machine` and waits until it is upgraded. `position`, such as `[2/5]`, starts the
/// progress line.
///
/// Each round of the loop polls the machine's status, tracks how long the new binary has been
/// healthy, and carries out the step that `next_step` chooses.
pub async fn run(upgrade: &Upgrade, machine: &Machine, position: &str) -> anyhow::Result<()> {
    let binary = upgrade.programs.for_architecture(machine.architecture())?;
    let (checksum, timeout) = (&binary.checksum, upgrade.args.timeout);
    // The machine may have restarted since the upload, and lost the uploaded binary. Upload
    // whatever it lacks.
    distribute::to_one(upgrade, machine, &|_progress| ()).await?;
    let send = async |call| upgrade.client.call(machine.daemon(), &call, &[]).await;
    let mut deadline = Instant::now() + timeout + ROLLBACK_TIME;
    // The instance ID in the first status, which is polled before `Start` is sent.
    let mut old_instance = None;
    // The time since which the new binary has been healthy without interruption.
    let mut healthy_since = None;
    let mut is_confirmed = false;
    // The text of the progress line.
    let mut state = "restarting".to_owned();
    // The latest reason why the new binary was not healthy.
    let mut last_problem = None;
    while Instant::now() < deadline {
        let text = || format!("{position} {machine}: {state}");
        upgrade.progress.borrow_mut().update(text);
        tokio::time::sleep(POLL).await;
        let status = match send(Call::Status).await {
            Ok(status) => status,
            // The daemon does not respond while it restarts.
            Err(failure) => {
                healthy_since = None;
                last_problem = Some(failure.to_string());
                continue;
            }
        };
        let old_instance = old_instance.get_or_insert_with(|| status.instance.clone());
        let problem = node_problem(upgrade, machine, &status).await;
        let is_healthy = problem.is_none() && status.sha256 == checksum.as_str();
        if !is_healthy {
            healthy_since = None;
        } else if healthy_since.is_none() {
            healthy_since = Some(Instant::now());
        }
        let healthy_for = healthy_since.map(|since| since.elapsed());
        let reply = match next_step(&status, checksum.as_str(), old_instance, healthy_for) {
            Step::Done => return Ok(()),
            Step::RolledBack => anyhow::bail!(rollback_message(&status, &state)),
            Step::Start => send(Call::Start(checksum.clone(), timeout)).await,
            Step::Confirm => {
                // The first confirmation restarts the timeout, to leave time for the installation.
                if !is_confirmed {
                    is_confirmed = true;
                    deadline = Instant::now() + timeout + ROLLBACK_TIME;
                }
                "installing".clone_into(&mut state);
                send(Call::Confirm(checksum.clone())).await
            }
            Step::Wait => {
                if status.must_lead {
                    "on trial, until it has worked as the leader".clone_into(&mut state);
                } else if status.on_trial {
                    state = problem.clone().unwrap_or_else(|| "on trial".to_owned());
                }
                last_problem = problem;
                continue;
            }
        };
        // Only a refusal is an error. Other failures are ignored, because a daemon that accepts the
        // call may exit before it responds.
        if let Err(failure @ (Failure::Refused(_) | Failure::Forbidden(_))) = reply {
            return Err(failure.into());
        }
    }
    let outlook = if is_confirmed {
        "It passed its trial, so it may have installed the new binary"
    } else {
        "It rolls back to its old binary automatically"
    };
    let last_problem = last_problem.unwrap_or(state);
    anyhow::bail!("it did not return: {last_problem}. {outlook}")
}

fn rollback_message(status: &Status, state: &str) -> String {
    let reason = status.rollback.as_deref();
    let reason = reason.unwrap_or("the daemon was restarted during the trial");
    let reason: String = plain(reason).chars().take(1200).collect();
    format!("{reason}. It runs its old binary again (last state: {state})")
}

/// Returns why the machine's node is unhealthy, if it is. A server only has to respond, but a node
/// must also run containers and be Ready.
async fn node_problem(upgrade: &Upgrade, machine: &Machine, status: &Status) -> Option<String> {
    let node = machine.node.as_deref()?;
    // A node that was not Ready before the upgrade need not be Ready after it.
    if machine.was_ready && !status.node_ready {
        return Some("not Ready, or its containers, DNS or proxies do not start".to_owned());
    }
    // If the machine is a server too, `status` came from the server, so the node is asked for its
    // status separately.
    if machine.member_id.is_some() {
        let reply = upgrade.client.call(Daemon::Node(node), &Call::Status, &[]);
        return reply.await.err().map(|failure| failure.to_string());
    }
    None
}

/// Waits until all voters respond and none is on trial, so that the quorum survives a restart.
/// Returns the index in `servers` of the server to restart next: a follower if there is one, or
/// else the leader. A server that is already on trial is returned at once, without waiting.
pub async fn next_server(upgrade: &Upgrade, servers: &[&Machine]) -> anyhow::Result<usize> {
    if let Some(index) = servers.iter().position(|server| server.is_on_trial()) {
        return Ok(index);
    }
    let deadline = Instant::now() + upgrade.args.timeout;
    loop {
        match leader_if_all_voters_are_up(upgrade).await {
            Ok(leader) => {
                let follower = servers
                    .iter()
                    .position(|machine| machine.member_id != Some(leader));
                return Ok(follower.unwrap_or(0));
            }
            Err(error) if Instant::now() >= deadline => {
                return Err(error.context("restarting a server would endanger the quorum"));
            }
            Err(error) => {
                let text = || format!("waiting for the quorum: {}", describe(&error));
                upgrade.progress.borrow_mut().update(text);
            }
        }
        tokio::time::sleep(POLL).await;
    }
}

async fn leader_if_all_voters_are_up(upgrade: &Upgrade) -> anyhow::Result<u64> {
    let members = upgrade.client.members().await?;
    anyhow::ensure!(members.leader != 0, "there is no leader");
    for voter in members
        .members
        .iter()
        .filter(|member| member.role() == Role::Voter)
    {
        let name = plain(&voter.name);
        let server = Daemon::Server(voter.id);
        match upgrade.client.call(server, &Call::Status, &[]).await {
            Ok(status) => anyhow::ensure!(!status.on_trial, "server {name} is on trial"),
            // The server is up, although its release has no upgrade API.
            Err(Failure::TooOld) => {}
            Err(failure) => anyhow::bail!("server {name}: {failure}"),
        }
    }
    Ok(members.leader)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_confirmed_only_after_it_has_worked_for_a_while() {
        // Each case has the running binary, the daemon's instance ID, whether it is on trial, how
        // long it has been healthy, and the next step. The instance ID before the restart is
        // "first".
        for (binary, instance, on_trial, healthy_for, expected) in [
            ("old", "first", false, None, Step::Start),
            ("new", "second", true, None, Step::Wait),
            (
                "new",
                "second",
                true,
                Some(MIN_HEALTHY_TIME / 2),
                Step::Wait,
            ),
            ("new", "second", true, Some(MIN_HEALTHY_TIME), Step::Confirm),
            // A resumed upgrade finds the machine already on trial.
            ("new", "first", true, Some(MIN_HEALTHY_TIME), Step::Confirm),
            // After the installation, the daemon must be healthy once more.
            ("new", "third", false, None, Step::Wait),
            ("new", "third", false, Some(Duration::ZERO), Step::Done),
            ("old", "third", false, None, Step::RolledBack),
        ] {
            let status = Status {
                sha256: binary.to_owned(),
                instance: instance.to_owned(),
                on_trial,
                ..Status::default()
            };
            assert_eq!(next_step(&status, "new", "first", healthy_for), expected);
            // A server that has yet to work as the leader is never confirmed.
            let follower = Status {
                must_lead: true,
                ..status
            };
            assert_ne!(
                next_step(&follower, "new", "first", healthy_for),
                Step::Confirm
            );
        }
    }
}
