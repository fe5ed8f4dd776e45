//! The flags of `caravel install` and `caravel uninstall`.

use clap::{Args, ValueEnum};

/// The role of a machine: a server, a node, or both.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineRole {
    /// A server (control plane): API server, datastore, controllers and scheduler.
    Server,
    /// A node (worker): joins a cluster and runs pods.
    Node,
    /// A server and a node in one process. Other machines can join it.
    Up,
}

#[derive(Args, Debug)]
pub struct InstallArgs {
    /// Role of this machine.
    #[arg(value_enum)]
    pub part: MachineRole,
    /// Print the steps without running them.
    #[arg(long)]
    pub dry_run: bool,
    /// Flags of `caravel server`, `caravel node` or `caravel up`, to be saved in the configuration file.
    #[arg(
        trailing_var_arg = true,
        allow_hyphen_values = true,
        value_name = "FLAGS"
    )]
    pub flags: Vec<String>,
}

#[derive(Args, Debug)]
pub struct UninstallArgs {
    /// Print what would be removed, and remove nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    pub yes: bool,
    /// Keep the server's data, its encryption keys and the configuration.
    #[arg(long)]
    pub keep_data: bool,
    /// Also delete the data of the node's local-path volumes, which is otherwise kept.
    #[arg(long, conflicts_with = "keep_data")]
    pub delete_volumes: bool,
}
