//! The subcommands of `caravel certificate`.

use super::{AdminArgs, Output};
use clap::Subcommand;

#[derive(Subcommand, Debug)]
pub enum CertificateCommand {
    /// List the CA, admin, server and node certificates, and when they expire.
    List {
        #[command(flatten)]
        admin: AdminArgs,
        /// Output format.
        #[arg(long, short, value_enum, default_value_t = Output::Table)]
        output: Output,
    },
    /// Show the cluster's CA, and which servers and nodes have completed its rotation.
    Ca {
        #[command(flatten)]
        admin: AdminArgs,
        /// Output format.
        #[arg(long, short, value_enum, default_value_t = Output::Table)]
        output: Output,
    },
    /// Revoke a lost machine's access. This revokes its certificates and its pods' tokens, and deletes its Node and all join tokens.
    Revoke {
        #[command(flatten)]
        admin: AdminArgs,
        /// Name of the machine's Node.
        node: String,
        /// Revoke the name even if no Node has it, as after `kubectl delete node`.
        #[arg(long)]
        force: bool,
    },
    /// Rotate the cluster's CA without downtime. A new CA signs at once, and the old one stays trusted until --finish.
    RotateCa {
        #[command(flatten)]
        admin: AdminArgs,
        /// Drop the old CA. Its certificates are refused from then on.
        #[arg(long)]
        finish: bool,
        /// Finish even if that locks out nodes or you. Such nodes must join again.
        #[arg(long, requires = "finish")]
        force: bool,
        /// Time to wait until every server and node has completed the rotation, such as 5m. A bare number is seconds. 0 returns at once.
        #[arg(long, value_name = "DURATION", default_value_t = 120, value_parser = crate::cli::duration::seconds::<u32>)]
        wait: u32,
    },
    /// Rotate the key that signs service account tokens. Tokens of the old key stay valid until --finish.
    RotateTokenKey {
        #[command(flatten)]
        admin: AdminArgs,
        /// Drop the old key. Its tokens are refused from then on.
        #[arg(long)]
        finish: bool,
        /// Finish even within an hour of the start, when pods may still use old tokens.
        #[arg(long, requires = "finish")]
        force: bool,
    },
    /// Show which key each server uses for encryption at rest.
    Keys {
        #[command(flatten)]
        admin: AdminArgs,
        /// Output format.
        #[arg(long, short, value_enum, default_value_t = Output::Table)]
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
