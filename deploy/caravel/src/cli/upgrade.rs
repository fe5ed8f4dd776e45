//! The subcommands of `caravel upgrade`, and the daemons' flag that disables remote upgrades.

use super::{AdminArgs, Output, duration};
use caravel_upgrade::program::Checksum;
use caravel_upgrade::protocol::MAX_TRIAL;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

const MIN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(clap::Subcommand, Debug)]
pub enum UpgradeCommand {
    /// Check whether this binary can upgrade the running cluster, and list the objects that would behave differently. Run it
    /// with the new binary. Exits non-zero if the upgrade is blocked.
    Check {
        #[command(flatten)]
        admin: AdminArgs,
        /// Output format.
        #[arg(long, short, value_enum, default_value_t = Output::Table)]
        output: Output,
    },
    /// Upgrade all servers and nodes to a new binary, one machine at a time. Containers keep running. Run it again to resume.
    Apply(ApplyArgs),
    /// Print the version if this binary accepts a daemon's command line and configuration (run by that daemon).
    #[command(hide = true)]
    Preflight {
        /// The daemon's arguments.
        #[arg(last = true)]
        arguments: Vec<OsString>,
    },
}

#[derive(clap::Args, Debug)]
pub struct ApplyArgs {
    /// The new binary; one file for each architecture in the cluster.
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Expected SHA-256 of each file. A file with a different checksum is not run.
    #[arg(long, value_delimiter = ',', value_name = "HEX")]
    pub sha256: Vec<Checksum>,
    /// Servers and nodes to skip.
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    pub skip: Vec<String>,
    /// Where to save the snapshot. By default, and if this file exists, it is a new file in the current directory.
    #[arg(long, value_name = "FILE")]
    pub snapshot: Option<PathBuf>,
    /// Directory of the cluster's encryption keys, to prove the snapshot on this machine if the server cannot.
    #[arg(long, default_value = "/etc/caravel/keys", value_name = "DIR")]
    pub keys: PathBuf,
    /// Time for a machine to return with the new binary, after which it is rolled back. From 10s to 1h.
    #[arg(long, default_value = "5m", value_parser = timeout, value_name = "DURATION")]
    pub timeout: Duration,
    /// Nodes to restart at a time. Servers always restart one at a time.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=100), value_name = "COUNT")]
    pub parallel: u8,
    /// Run the check and print the plan, but change nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Skip the confirmation prompt, which appears only on a terminal.
    #[arg(long, short)]
    pub yes: bool,
}

#[derive(clap::Args, Debug, Clone)]
pub struct RemoteUpgradeArgs {
    /// Refuse binaries from `caravel upgrade apply` on this machine.
    #[arg(long, env = "CARAVEL_DISABLE_REMOTE_UPGRADE")]
    pub disable_remote_upgrade: bool,
}

fn timeout(text: &str) -> Result<Duration, String> {
    let timeout = duration::parse(text).map_err(|error| error.to_string())?;
    if !(MIN_TIMEOUT..=MAX_TRIAL).contains(&timeout) {
        return Err("expected a duration from 10s to 1h".to_owned());
    }
    Ok(timeout)
}
