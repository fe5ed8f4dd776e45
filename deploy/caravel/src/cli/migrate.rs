//! The flags and subcommands of `caravel migrate`, which moves an existing k3s or kubeadm cluster
//! to Caravel. The migration begins on one server, which prints the command to run on each other
//! machine.

use std::path::PathBuf;

#[derive(clap::Args, Debug)]
pub struct MigrateArgs {
    #[command(subcommand)]
    pub command: Option<MigrateCommand>,
    /// URL of the server on which the migration began. That server prints the whole command.
    #[arg(long, value_name = "URL", requires = "token")]
    pub server: Option<String>,
    /// Join token for this machine's role.
    #[arg(long, requires = "server")]
    pub token: Option<String>,
    /// Directory of k3s's local volumes, if the first server has another `data-dir` than the default.
    #[arg(long, value_name = "DIR", requires = "server")]
    pub storage_dir: Option<PathBuf>,
    /// Do not ask for confirmation.
    #[arg(long)]
    pub yes: bool,
}

#[derive(clap::Subcommand, Debug)]
pub enum MigrateCommand {
    /// List what would move, what Caravel would replace, and what blocks the migration. Changes nothing. Exits non-zero if it is blocked.
    Check,
    /// Return this machine to the old installation, with the current data of its volumes. Run it on every machine.
    Revert {
        /// Machines that are not waited for. They must be turned off, or run no containers of Caravel.
        #[arg(long, value_delimiter = ',', value_name = "NAME")]
        skip: Vec<String>,
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
    },
    /// Delete the old installation from this machine. The migration can then no longer be reverted.
    Finish {
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
    },
}
