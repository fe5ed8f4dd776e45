//! `caravel volume`: backs up, restores and moves local volumes. The command only writes the
//! requested operation to an annotation of the PersistentVolume, and shows the progress. The Raft
//! leader carries out the operation (ADR 92).
//!
//! `Claim::find` looks up the claim and its volume. If the claim has no volume yet, the second
//! argument names the node on which to create an empty one. `perform` requests an operation on a
//! node, and waits for it. `check_pods` refuses to delete a pod that no controller would replace.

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
use claim::{Claim, call};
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
                call(Api::<PersistentVolume>::all(client).list(&ListParams::default())).await?;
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
            let other = ready.first().filter(|_| !ready.contains(&claim.node));
            table::backups(
                &claim
                    .perform(Request::List, other.unwrap_or(&claim.node))
                    .await?
                    .backups,
            )
        }
        VolumeCommand::Backup(args) => {
            let claim = Claim::find(args, None).await?;
            claim.perform(Request::Backup, &claim.node).await?.message
        }
        VolumeCommand::Verify { claim, backup } => {
            let claim = Claim::find(claim, None).await?;
            claim
                .perform(Request::Verify { backup }, &claim.node)
                .await?
                .message
        }
        VolumeCommand::Restore {
            claim,
            backup,
            to,
            force,
        } => {
            let claim = Claim::find(claim, to.as_deref()).await?;
            let node = to.as_ref().unwrap_or(&claim.node);
            ensure!(
                claim.ready_nodes().await?.contains(node),
                "node {node} is not ready: choose another with --to"
            );
            let Some(backup) = backup else {
                show(&table::backups(
                    &claim.perform(Request::List, node).await?.backups,
                ));
                bail!(
                    "nothing was restored. Choose a backup with --backup ID: the pods will no longer see what they wrote after it"
                );
            };
            claim.check_pods(force).await?;
            claim
                .perform(Request::Restore { backup }, node)
                .await?
                .message
        }
        VolumeCommand::Recover(args) => Box::pin(recover::run(&args)).await?,
        VolumeCommand::Move { claim, to, force } => {
            let claim = Claim::find(claim, None).await?;
            if claim.node == to && !claim.is_moving {
                format!("the volume is already on {to}")
            } else {
                claim.check_pods(force).await?;
                claim.perform(Request::Move, &to).await?.message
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
