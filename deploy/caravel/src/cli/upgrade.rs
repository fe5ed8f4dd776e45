//! `caravel upgrade`: its commands.

use super::{AdminArgs, Output};

#[derive(clap::Subcommand, Debug)]
pub enum UpgradeCommand {
    /// Check whether this program can take over the running cluster, and list the objects that would behave differently. Run it
    /// with the new program. Exits non-zero if the upgrade is blocked.
    Check {
        #[command(flatten)]
        admin: AdminArgs,
        /// Output format.
        #[arg(long, value_enum, default_value_t = Output::Table)]
        output: Output,
    },
}
