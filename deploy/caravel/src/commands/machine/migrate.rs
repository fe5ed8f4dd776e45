//! `caravel migrate`: replaces a k3s or kubeadm cluster with Caravel, on the same machines (ADR
//! 102). The user runs the command on each machine. The crate `caravel_migration` decides the
//! steps, and a machine's *journal* is the file that records which of them are done.

mod config_text;
mod finish;
mod forward;
mod revert;
mod survey;

use crate::cli::{MigrateArgs, MigrateCommand};
use crate::commands::progress::Progress;
use anyhow::{Context as _, Result, ensure};
use caravel_diagnostics::plain::plain;
use caravel_migration::journal::{self, Direction, Journal};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

const POLL: Duration = Duration::from_millis(250);

pub async fn run(args: MigrateArgs, config: &Path) -> Result<ExitCode> {
    crate::quick_build::refuse_outside_lab()?;
    ensure!(
        nix::unistd::geteuid().is_root(),
        "a migration needs root privileges: run it as root"
    );
    let config = &std::path::absolute(config)?;
    let load_journal = || Journal::load()?.context("no migration is in progress on this machine");
    let has_succeeded = match &args.command {
        Some(MigrateCommand::Check) => {
            ensure!(
                Journal::load()?.is_none_or(|journal| is_unconfirmed(&journal)),
                "this machine's migration has begun: run `caravel migrate` again, `caravel migrate revert` or `caravel migrate finish`"
            );
            let survey = Box::pin(survey::run(&args, config)).await?;
            survey.print();
            !survey.report.is_blocked()
        }
        Some(MigrateCommand::Revert { skip, yes }) => {
            let _lock = journal::lock()?;
            Box::pin(revert::run(load_journal()?, skip, *yes, config)).await?
        }
        Some(MigrateCommand::Finish { yes }) => {
            let _lock = journal::lock()?;
            Box::pin(finish::run(load_journal()?, *yes, config)).await?
        }
        None => {
            let _lock = journal::lock()?;
            Box::pin(forward::run(&args, config)).await?
        }
    };
    Ok(if has_succeeded {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Whether an earlier run exited at the confirmation prompt, before any step was done. That run's
/// journal exists only to keep the join tokens that the run had already printed.
fn is_unconfirmed(journal: &Journal) -> bool {
    matches!(journal.direction, Direction::Forward) && journal.done.is_empty()
}

/// Polls until `pending` returns `None`, and meanwhile shows the text that it returns as progress.
/// There is no deadline, because the wait may be for a person to run the command on the other
/// machines.
async fn poll_while_pending(
    mut pending: impl AsyncFnMut() -> Result<Option<String>>,
) -> Result<()> {
    let mut progress = Progress::begin();
    while let Some(text) = pending().await? {
        progress.update(|| format!("      {}", plain(&text)));
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

fn waiting_for(names: &[&str]) -> Option<String> {
    (!names.is_empty()).then(|| format!("waiting for {}", names.join(", ")))
}

/// Prints the lines with their control characters escaped.
fn print_lines(lines: impl IntoIterator<Item = impl AsRef<str>>) {
    for line in lines {
        println!("{}", plain(line.as_ref()));
    }
}

/// The text of the configuration file, which need not exist.
fn read_config(path: &Path) -> Result<String> {
    match caravel_yaml::read_file(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(String::new()),
        read => read.with_context(|| format!("read {}", path.display())),
    }
}

fn write_config(path: &Path, text: &str) -> Result<()> {
    // Only root may read the file, because it may hold a join token.
    caravel_host::files::replace(path, text, 0o600)
        .with_context(|| format!("write {}", path.display()))
}
