//! `caravel volume`: its subcommands and flags.

use super::AdminArgs;
use clap::{Args, Subcommand};

#[derive(Subcommand, Debug)]
pub enum VolumeCommand {
    /// List the local volumes with their last backup and operation, or the backups of one claim.
    List {
        /// List the backups of this PersistentVolumeClaim.
        claim: Option<String>,
        /// Namespace. Default: all, or for a claim that of the kubeconfig's context.
        #[arg(long, short)]
        namespace: Option<String>,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Back up a volume now, to the repository of its StorageClass.
    Backup(ClaimArgs),
    /// Replace a volume's data with a backup, and restart its pods. The previous data stays on its node.
    Restore {
        #[command(flatten)]
        claim: ClaimArgs,
        /// ID of the backup. Without it, the backups are listed and nothing is restored.
        #[arg(long, value_name = "ID")]
        backup: Option<String>,
        /// Node to restore to. Default: the volume's node.
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
        /// Also delete pods that no controller will create again.
        #[arg(long)]
        force: bool,
    },
    /// Stop a volume's pods, copy it to another node, verify the copy, and delete the source.
    Move {
        #[command(flatten)]
        claim: ClaimArgs,
        /// Node to move to.
        #[arg(long, value_name = "NODE")]
        to: String,
        /// Also delete pods that no controller will create again.
        #[arg(long)]
        force: bool,
    },
    /// Cancel a volume's running backup, restore or move.
    Cancel(ClaimArgs),
}

#[derive(Args, Debug)]
pub struct ClaimArgs {
    /// Name of the PersistentVolumeClaim.
    pub claim: String,
    /// Namespace of the claim. Default: that of the kubeconfig's context.
    #[arg(long, short)]
    pub namespace: Option<String>,
    #[command(flatten)]
    pub admin: AdminArgs,
}
