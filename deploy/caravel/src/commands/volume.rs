//! `caravel volume`: backs up, restores and moves local volumes. The command only writes the
//! requested operation to an annotation of the PersistentVolume, and shows the progress. The Raft
//! leader carries out the operation (ADR 92).

mod claim;
mod recover;
mod table;

use crate::cli::{ClaimArgs, VolumeCommand};
use crate::commands::quorum::member;
use anyhow::{Result, bail, ensure};
use caravel_backup::operation::Request;
use caravel_client::Api;
use caravel_client::connect::connect;
use caravel_diagnostics::plain::plain;
use claim::{Claim, with_timeout};
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::api::ListParams;
use std::process::ExitCode;

pub async fn run(command: VolumeCommand) -> Result<ExitCode> {
    let text = match command {
        VolumeCommand::List {
            claim: None,
            namespace,
            admin,
        } => {
            let client = connect(&member::kubeconfig(&admin)?.config()).await?;
            let volumes =
                with_timeout(Api::<PersistentVolume>::all(client).list(&ListParams::default()))
                    .await?;
            table::volumes(&volumes.items, namespace.as_deref())
        }
        VolumeCommand::List {
            claim: Some(claim),
            namespace,
            admin,
        } => {
            let claim = Claim::find(
                ClaimArgs {
                    claim,
                    namespace,
                    admin,
                },
                None,
            )
            .await?;
            let ready = claim.ready_nodes().await?;
            // If the volume's node is not Ready, another node lists the backups.
            let node = if ready.contains(&claim.node) {
                &claim.node
            } else {
                ready.first().unwrap_or(&claim.node)
            };
            table::backups(&claim.run_operation(Request::List, node).await?.backups)
        }
        VolumeCommand::Backup(args) => {
            let claim = Claim::find(args, None).await?;
            claim
                .run_operation(Request::Backup, &claim.node)
                .await?
                .message
        }
        VolumeCommand::Verify { claim, backup } => {
            let claim = Claim::find(claim, None).await?;
            claim
                .run_operation(Request::Verify { backup }, &claim.node)
                .await?
                .message
        }
        VolumeCommand::Restore {
            claim,
            backup,
            to,
            force,
        } => {
            // A claim that has no volume yet gets an empty one on the node `to`.
            let claim = Claim::find(claim, to.as_deref()).await?;
            let node = to.as_ref().unwrap_or(&claim.node);
            ensure!(
                claim.ready_nodes().await?.contains(node),
                "node {node} is not ready: choose another with --to"
            );
            let Some(backup) = backup else {
                show(&table::backups(
                    &claim.run_operation(Request::List, node).await?.backups,
                ));
                bail!(
                    "nothing was restored. Choose a backup with --backup ID: the pods will no longer see what they wrote after it"
                );
            };
            claim.check_pods_have_controllers(force).await?;
            claim
                .run_operation(Request::Restore { backup }, node)
                .await?
                .message
        }
        VolumeCommand::Recover(args) => Box::pin(recover::run(&args)).await?,
        VolumeCommand::Move { claim, to, force } => {
            let claim = Claim::find(claim, None).await?;
            if claim.node == to && !claim.is_moving {
                format!("the volume is already on {to}")
            } else {
                claim.check_pods_have_controllers(force).await?;
                claim.run_operation(Request::Move, &to).await?.message
            }
        }
        VolumeCommand::Cancel(args) => Claim::find(args, None).await?.cancel().await?.message,
    };
    show(&text);
    Ok(ExitCode::SUCCESS)
}

/// Prints `text` with control characters escaped, because nodes supply parts of it.
fn show(text: &str) {
    for line in text.lines() {
        println!("{}", plain(line));
    }
}
