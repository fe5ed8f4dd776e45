//! `caravel certificate`: its commands.

use super::{AdminArgs, Output};
use clap::Subcommand;

#[derive(Subcommand, Debug)]
pub enum CertificateCommand {
    /// List the CA, admin, server and node certificates, and when they expire.
    List {
        #[command(flatten)]
        admin: AdminArgs,
        /// Output format.
        #[arg(long, value_enum, default_value_t = Output::Table)]
        output: Output,
    },
    /// Show which key each server uses for encryption at rest.
    Keys {
        #[command(flatten)]
        admin: AdminArgs,
        /// Output format.
        #[arg(long, value_enum, default_value_t = Output::Table)]
        output: Output,
    },
    /// Rotate the key for encryption at rest. Once every server has the new key, all data is re-encrypted. The old key is kept for
    /// older snapshots.
    RotateKeys {
        #[command(flatten)]
        admin: AdminArgs,
        /// Return as soon as the rotation has started.
        #[arg(long)]
        no_wait: bool,
    },
}
