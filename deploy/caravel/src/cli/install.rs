//! `caravel install` and `caravel uninstall`: their flags.

use clap::{Args, ValueEnum};

/// What a machine shall be.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// A server: the API, the store, the controllers and the scheduler.
    Server,
    /// A node: it joins a cluster and runs its pods.
    Node,
    /// Both: a whole cluster on this machine, which others can join.
    Up,
}

#[derive(Args, Debug)]
pub struct InstallArgs {
    #[arg(value_enum)]
    pub part: Part,
    /// Say what would be done, and do nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Flags of `caravel server`, `caravel node` or `caravel up`; they are kept in the configuration file.
    #[arg(
        trailing_var_arg = true,
        allow_hyphen_values = true,
        value_name = "FLAGS"
    )]
    pub flags: Vec<String>,
}

#[derive(Args, Debug)]
pub struct UninstallArgs {
    /// Say what would be removed, and remove nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask.
    #[arg(long)]
    pub yes: bool,
    /// Leave the server's data, the keys that it is sealed with, the configuration and the node's local-path volumes.
    #[arg(long)]
    pub keep_data: bool,
}
