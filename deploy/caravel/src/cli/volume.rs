//! The subcommands and flags of `caravel volume`, which backs up, restores and moves local volumes.
//! Backups are stored in a restic repository.

use super::AdminArgs;
use caravel_api::Quantity;
use clap::{Args, Subcommand};
use std::path::PathBuf;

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
    /// Restore a backup to a scratch directory on the volume's node, and compare it with the volume if that has not changed since.
    Verify {
        #[command(flatten)]
        claim: ClaimArgs,
        /// ID of the backup. Default: the volume's newest.
        #[arg(long, value_name = "ID")]
        backup: Option<String>,
    },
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
    /// List the claims that a backup repository holds, or create the selected ones in this cluster and restore their volumes.
    ///
    /// This machine needs restic. The keys of S3 are read from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, with AWS_SESSION_TOKEN
    /// and AWS_DEFAULT_REGION if they are set. A claim that already has data is left alone.
    Recover(Box<RecoverArgs>),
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
    /// Cancel a volume's running backup, verification, restore or move.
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

#[derive(Args, Debug)]
pub struct RecoverArgs {
    /// Repository of the lost cluster's StorageClass: s3:https://HOST/BUCKET/FOLDER, or a directory that the nodes also have.
    pub repository: String,
    /// Claims to restore, each as NAMESPACE/CLAIM or as a whole NAMESPACE. Without any, the claims are only listed.
    #[arg(value_name = "CLAIM")]
    pub claims: Vec<String>,
    /// Restore every claim of the repository.
    #[arg(long, conflicts_with = "claims")]
    pub all: bool,
    /// File with the repository's password. Default: the variable CARAVEL_BACKUP_PASSWORD, or else a prompt.
    #[arg(long, value_name = "FILE")]
    pub password_file: Option<PathBuf>,
    /// CA certificates of the S3 endpoint, in PEM. Default: the system's.
    #[arg(long, value_name = "FILE")]
    pub s3_endpoint_ca: Option<PathBuf>,
    /// ID of the backup, if one claim is selected. Default: the newest.
    #[arg(long, value_name = "ID", requires = "claims")]
    pub backup: Option<String>,
    /// Node to restore to. Default: the volumes are spread over the ready nodes.
    #[arg(long, value_name = "NODE")]
    pub to: Option<String>,
    /// Size of each claim that is created, such as 10Gi. Default: the recorded size, or else a little more than the data.
    #[arg(long, value_name = "QUANTITY", value_parser = Quantity::parse)]
    pub size: Option<Quantity>,
    /// StorageClass of each claim that is created. Default: the recorded class, or else the cluster's default.
    #[arg(long, value_name = "NAME")]
    pub class: Option<String>,
    #[command(flatten)]
    pub admin: AdminArgs,
}
