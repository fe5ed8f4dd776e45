//! `caravel upgrade apply`: upgrades every machine through the API (ADR 57).
//!
//! 1. Query each machine (`survey`), and run the new binary's `upgrade check` (`programs`).
//! 2. Decide which machines to upgrade (`plan`), prompt the user, and save and prove a snapshot.
//! 3. Upload the binary to all of those machines (`distribute`).
//! 4. Restart the servers one at a time, and then the nodes (`Upgrade::restart_all`).
//!
//! A machine first runs the new binary *on trial*, and rolls back unless this command confirms it
//! in time. The command stores no state: it asks each machine which binary that machine is
//! running. Repeating an interrupted command therefore resumes the upgrade.

mod client;
mod distribute;
mod fencing;
mod plan;
mod programs;
mod restart;
mod survey;

use crate::cli::ApplyArgs;
use crate::commands::progress::Progress;
use crate::commands::quorum::{member, snapshot};
use anyhow::Context as _;
use caravel_client::describe;
use client::Client;
use fencing::Nodes;
use futures::StreamExt as _;
use plan::{Machine, Plan};
use programs::Programs;
use std::cell::{Cell, RefCell};
use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::time::Instant;

const RESUME: &str = "run the same command again to resume";
const INTERRUPTED: &str = "interrupted. Run the same command again to resume, and keep this first snapshot. \
    Otherwise a machine that is on trial rolls back to its old binary after --timeout";

/// The state that the steps of an upgrade share.
struct Upgrade {
    args: ApplyArgs,
    client: Client,
    /// The new binaries, one for each architecture.
    programs: Programs,
    progress: RefCell<Progress>,
}

pub async fn run(args: ApplyArgs) -> anyhow::Result<ExitCode> {
    let programs = Programs::open(&args.files, &args.sha256).await?;
    let client = Client::connect(&member::kubeconfig(&args.admin)?).await?;
    let machines = survey::machines(&client, &args.skip).await?;
    programs.check(&args.admin).await?;
    let plan = Plan::new(machines, &programs.target(), &args.skip);
    println!("\n{}\n{}", programs.describe(), plan.table());
    plan.refuse_if_blocked()?;
    if args.dry_run {
        println!("Nothing was changed.");
        return Ok(ExitCode::SUCCESS);
    }
    let pending = plan.pending();
    if pending.is_empty() {
        // An earlier run may have been killed during its last restart.
        fencing::resume(&client, Nodes::All).await?;
    } else {
        confirm(&args, pending.len())?;
        // Never overwrite the snapshot of an interrupted run: it is the only one that the old
        // binary can certainly restore. The new snapshot then gets the default name.
        let mut file = args.snapshot.clone();
        if let Some(earlier) = file.take_if(|file| file.exists()) {
            println!("{} exists, and is kept", earlier.display());
        }
        let saved = snapshot::save_to(&args.admin, file, args.keys.clone()).await;
        let saved = saved.context("nothing was changed, because the snapshot failed")?;
        if let Some(reason) = saved.unproven {
            anyhow::bail!(
                "nothing was changed, because the snapshot {} is the way back, and is not proven: {reason}",
                saved.path.display()
            );
        }
        println!("Saved and proved the snapshot {}", saved.path.display());
        let upgrade = Upgrade {
            args,
            client,
            programs,
            progress: RefCell::new(Progress::begin()),
        };
        // Upload the new binary to every machine before any is restarted.
        let distributed = distribute::to_all(&upgrade, &pending).await;
        distributed.context("no machine was restarted")?;
        let restarted = tokio::select! {
            restarted = Box::pin(upgrade.restart_all(pending)) => restarted,
            Ok(()) = tokio::signal::ctrl_c() => Err(anyhow::anyhow!(INTERRUPTED)),
        };
        let resumed = fencing::resume(&upgrade.client, Nodes::All).await;
        if let (Err(_), Err(error)) = (&restarted, &resumed) {
            upgrade.report(&describe(error));
        }
        restarted?;
        resumed.context(RESUME)?;
    }
    println!("{}", plan.summary()?);
    Ok(ExitCode::SUCCESS)
}

fn confirm(args: &ApplyArgs, machines: usize) -> anyhow::Result<()> {
    if args.yes || !std::io::stdin().is_terminal() {
        return Ok(());
    }
    eprint!("Save a snapshot, and upgrade {machines} machines? [y/N] ");
    let mut reply = String::new();
    std::io::stdin().read_line(&mut reply)?;
    let is_yes = matches!(reply.trim().to_lowercase().as_str(), "y" | "yes");
    anyhow::ensure!(is_yes, "cancelled; nothing was changed");
    Ok(())
}

impl Upgrade {
    /// Erases the progress line, and prints `line`.
    fn report(&self, line: &str) {
        self.progress.replace(Progress::begin());
        println!("{line}");
    }

    /// Restarts one machine. Its fenced pods keep running, however long that takes.
    async fn restart(&self, machine: &Machine, position: &str) -> anyhow::Result<()> {
        let nodes = Nodes::affected_by(machine, &self.client).await?;
        fencing::suspend(&self.client, nodes).await?;
        Box::pin(restart::run(self, machine, position)).await?;
        // The end of the upgrade retries a failure, and reports it.
        _ = fencing::resume(&self.client, nodes).await;
        Ok(())
    }

    /// Restarts the followers, then the leader, then the nodes. After a failure, only the restarts
    /// in progress are completed.
    async fn restart_all(&self, pending: Vec<&Machine>) -> anyhow::Result<()> {
        let (total, done) = (pending.len(), Cell::new(0));
        let restart = async |machine: &Machine| {
            let began = Instant::now();
            let position = format!("[{}/{total}]", done.get() + 1);
            let restarted = self.restart(machine, &position).await;
            restarted.with_context(|| machine.to_string())?;
            done.set(done.get() + 1);
            let (done, seconds) = (done.get(), began.elapsed().as_secs());
            self.report(&format!(
                "[{done}/{total}] {machine} is upgraded ({seconds} s)"
            ));
            anyhow::Ok(())
        };
        // Adds to an error how far the upgrade has come, and how to resume it.
        let stopped = |error: anyhow::Error| {
            let done = done.get();
            anyhow::anyhow!(
                "{}. Stopped after {done} of {total} machines; {RESUME}",
                describe(&error)
            )
        };
        let (mut servers, nodes): (Vec<_>, Vec<_>) = pending
            .into_iter()
            .partition(|machine| machine.member_id.is_some());
        while !servers.is_empty() {
            let next = restart::next_server(self, &servers).await;
            let next = servers.remove(next.map_err(stopped)?);
            restart(next).await.map_err(stopped)?;
        }
        // Once `failure` is set, no further node is restarted. If several concurrent restarts fail,
        // the last error is returned and the earlier ones are printed.
        let failure = RefCell::new(None);
        let parallel = usize::from(self.args.parallel);
        let node_restarts =
            futures::stream::iter(nodes).for_each_concurrent(parallel, async |node| {
                if failure.borrow().is_some() {
                    return;
                }
                let Err(error) = restart(node).await else {
                    return;
                };
                let earlier = failure.replace(Some(error));
                if let Some(earlier) = earlier {
                    self.report(&describe(&earlier));
                }
            });
        node_restarts.await;
        match failure.into_inner() {
            Some(error) => Err(stopped(error)),
            None => Ok(()),
        }
    }
}
