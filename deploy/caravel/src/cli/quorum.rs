//! The subcommands of `caravel token`, `caravel member` and `caravel snapshot`.

use super::{AdminArgs, Output, ServerArgs};
use crate::cli::daemon::snapshot_s3::Location;
use clap::{Subcommand, ValueEnum};
use std::path::PathBuf;

#[derive(Subcommand, Debug)]
pub enum TokenCommand {
    /// Create a join token and print it. It cannot be shown again.
    Create {
        #[command(flatten)]
        admin: AdminArgs,
        /// Role that a machine can join as with this token.
        #[arg(long, value_enum, default_value_t = TokenRole::Node)]
        role: TokenRole,
        /// Time until the token expires, such as 30m or 7d. A bare number is hours. 0: never.
        #[arg(long, visible_alias = "ttl", value_name = "DURATION", default_value = "24", value_parser = crate::cli::duration::or_hours)]
        ttl_hours: std::time::Duration,
        /// Description of the token, shown by `caravel token list`.
        #[arg(long, default_value = "")]
        description: String,
        /// Create a bootstrap token instead, and print the `kubeadm join` command for a stock kubelet.
        #[arg(long, conflicts_with = "role")]
        kubeadm: bool,
    },
    /// List join tokens, without their secrets.
    List {
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Revoke a join token.
    Delete {
        #[command(flatten)]
        admin: AdminArgs,
        /// ID of the token, as shown by `caravel token list`.
        id: String,
    },
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenRole {
    Node,
    Server,
}

#[derive(Subcommand, Debug)]
pub enum MemberCommand {
    /// List the servers with their role (voter or learner), the leader, and replication lag.
    List {
        #[command(flatten)]
        admin: AdminArgs,
        /// Output format.
        #[arg(long, short, value_enum, default_value_t = Output::Table)]
        output: Output,
    },
    /// Create a server join token and print the command to run on the new server.
    Add {
        #[command(flatten)]
        admin: AdminArgs,
        /// Time until the join token expires, such as 30m. A bare number is hours.
        #[arg(long, visible_alias = "ttl", value_name = "DURATION", default_value = "1", value_parser = nonzero_ttl)]
        ttl_hours: std::time::Duration,
    },
    /// Remove a server permanently. The machine can rejoin only as a new member.
    Remove {
        #[command(flatten)]
        admin: AdminArgs,
        /// ID or name of the server.
        server: String,
    },
    /// Promote a learner to a voter.
    Promote {
        #[command(flatten)]
        admin: AdminArgs,
        /// ID or name of the server.
        server: String,
    },
    /// Transfer leadership to another server.
    TransferLeadership {
        #[command(flatten)]
        admin: AdminArgs,
        /// ID or name of the new leader. Default: the most up-to-date server.
        server: Option<String>,
    },
}

#[derive(Subcommand, Debug)]
pub enum SnapshotCommand {
    /// Save a snapshot of the cluster's state to a file, encrypted with the cluster's keys, and prove it by a trial restore. Exits with 3 if no trial is possible.
    Save {
        #[command(flatten)]
        admin: AdminArgs,
        /// File to write. Default: caravel-SECONDS-REVISION.snapshot in the current directory. With --s3 it is also uploaded.
        file: Option<PathBuf>,
        /// Directory of the cluster's encryption keys, to prove the snapshot on this machine if the server cannot.
        #[arg(long, default_value = "/etc/caravel/keys", value_name = "DIR")]
        keys: PathBuf,
        #[command(flatten)]
        location: Box<Location>,
    },
    /// List the automatic snapshots of this server, or all snapshots in S3.
    List {
        /// Directory of the snapshots.
        #[arg(
            long,
            env = "CARAVEL_SNAPSHOT_DIR",
            default_value = "/var/lib/caravel/server/snapshots"
        )]
        dir: PathBuf,
        /// Output format.
        #[arg(long, short, value_enum, default_value_t = Output::Table)]
        output: Output,
        #[command(flatten)]
        location: Box<Location>,
    },
    /// Verify a snapshot: restore it to a temporary directory, in TMPDIR or /var/tmp, and open the result. Exits with 3 if there is no space for that.
    Verify {
        /// Snapshot file; with --s3, its name in the bucket.
        file: PathBuf,
        /// Directory of the snapshot's encryption keys.
        #[arg(long, default_value = "/etc/caravel/keys")]
        keys: PathBuf,
        #[command(flatten)]
        location: Box<Location>,
    },
    /// Restore a snapshot as a new cluster with this server as its only member. Stop the server first. Other servers must then
    /// rejoin.
    #[command(mut_args(hide_server_flag_in_short_help))]
    Restore {
        /// Snapshot file; with --s3, its name in the bucket.
        file: PathBuf,
        /// Directory of the snapshot's encryption keys, copied from a server of its cluster. Default: keys in --etc-dir.
        #[arg(long)]
        keys: Option<PathBuf>,
        /// Move an existing datastore aside instead of failing.
        #[arg(long)]
        replace: bool,
        /// Download the snapshot from the S3 bucket that the --s3-* flags or the configuration file name.
        #[arg(long)]
        s3: bool,
        #[command(
            flatten,
            next_help_heading = "Server flags (rarely needed: they are read from the configuration file)"
        )]
        server: Box<ServerArgs>,
    },
}

/// Leaves a server flag out of `-h`, but not out of `--help`. Only those flags have a heading.
fn hide_server_flag_in_short_help(arg: clap::Arg) -> clap::Arg {
    let is_server_flag = arg.get_help_heading().is_some();
    arg.hide_short_help(is_server_flag)
}

fn nonzero_ttl(text: &str) -> Result<std::time::Duration, String> {
    let ttl = crate::cli::duration::or_hours(text).map_err(|error| error.to_string())?;
    if ttl.is_zero() {
        return Err("a server's join token must expire".to_owned());
    }
    Ok(ttl)
}
