//! `caravel migrate revert`: returns this machine from Caravel to its old k3s or kubeadm
//! installation. It deletes no volume, and only renames Caravel's datastore. The [`Journal`] is the
//! saved state of this machine's migration.
//!
//! The old cluster must not start while Caravel's containers may still run on any machine. No API
//! server is up to confirm that they have stopped, so the machines tell each other directly.

use super::{poll_while_pending, print_lines, read_config, waiting_for, write_config};
use crate::commands::machine::uninstall::{self, confirmed};
use anyhow::{Context as _, Result, bail, ensure};
use caravel_client::describe;
use caravel_migration::cluster::api::Api;
use caravel_migration::cluster::export::export;
use caravel_migration::cluster::proof::{self, Proof, Witness};
use caravel_migration::cluster::{changes, freeze};
use caravel_migration::installation::CARAVEL_STORAGE;
use caravel_migration::journal::{Direction, Journal};
use caravel_migration::machine::{containers, service, volumes};
use caravel_migration::steps::{self, RevertStep, Role, Step};
use std::path::Path;

const KUBECONFIG: &str = "/etc/caravel/kubeconfig.yaml";

/// Returns whether this machine runs the old installation again. `skip` names the machines not to
/// wait for, and `yes` skips the confirmation.
pub async fn run(mut journal: Journal, skip: &[String], yes: bool, config: &Path) -> Result<bool> {
    let mut done = match &journal.direction {
        Direction::Finishing => {
            bail!("the old installation is partly deleted: run `caravel migrate finish` again")
        }
        Direction::Reverting(done) => done.clone(),
        Direction::Forward => {
            let kubeconfig = journal.installation.kubelet_kubeconfig();
            ensure!(
                kubeconfig.exists(),
                "the old installation is gone: {} is missing",
                kubeconfig.display()
            );
            if steps::has_begun(journal.role, &journal.done, Step::StartCaravel) {
                Box::pin(list_changes(&mut journal)).await;
            }
            println!(
                "This returns to {}. Run it on every machine that has begun to move.",
                journal.installation.name()
            );
            let loses_data = false;
            if !yes && !confirmed(loses_data)? {
                println!("nothing was done");
                return Ok(false);
            }
            Vec::new()
        }
    };
    let steps = steps::backward(journal.role, &journal.done);
    for (index, step) in steps.iter().enumerate() {
        if done.contains(step) {
            continue;
        }
        journal.direction = Direction::Reverting(done.clone());
        journal.save()?;
        println!("[{}/{}] {}", index + 1, steps.len(), step.title());
        let result = Box::pin(perform(*step, &journal, skip, config)).await;
        result.context("the revert has paused; run the command again to continue")?;
        done.push(*step);
    }
    println!(
        "\nThis machine has returned to {}.",
        journal.installation.name()
    );
    journal.remove()?;
    Ok(true)
}

/// Prints the changes since the migration, which the old cluster will not have. Also records the
/// machines that have joined since then, so that the revert waits for them too.
async fn list_changes(journal: &mut Journal) {
    let current_volumes = volumes::names(Path::new(CARAVEL_STORAGE));
    for name in journal
        .volumes
        .iter()
        .filter(|name| !current_volumes.contains(name))
    {
        print_lines([format!(
            "The volume {name} was deleted, and does not return."
        )]);
    }
    for name in current_volumes
        .iter()
        .filter(|name| !journal.volumes.contains(name))
    {
        print_lines([format!(
            "The volume {name} is new, and stays in {}.",
            CARAVEL_STORAGE
        )]);
    }
    if journal.role == Role::Node {
        println!(
            "Changes to objects since the migration are lost. On a server, this command lists them."
        );
        return;
    }
    let own = Path::new(KUBECONFIG);
    let kubeconfig = if own.exists() {
        own
    } else {
        journal.installation.admin_kubeconfig.as_path()
    };
    let exported = async { anyhow::Ok(export(&Api::open(kubeconfig)?).await?) };
    match Box::pin(exported).await {
        Ok(export) => {
            // `listeners` maps the URL of each API server and kubelet to its machine.
            journal.cluster.listeners.extend(export.listeners());
            let changes = changes::since(&journal.cluster.inventory, &export.objects);
            println!(
                "Changes to objects since the migration, which are lost: {}",
                changes.len()
            );
            print_lines(changes.iter().map(|change| format!("    {change}")));
        }
        Err(error) => {
            let cause = describe(&error);
            print_lines([format!(
                "Changes to objects since the migration are lost, and cannot be listed: {cause}"
            )]);
        }
    }
}

async fn perform(
    step: RevertStep,
    journal: &Journal,
    skip: &[String],
    config: &Path,
) -> Result<()> {
    match step {
        RevertStep::StopCaravel => Box::pin(uninstall::shut_down(config)).await,
        RevertStep::ReturnFiles => return_files(journal, config),
        RevertStep::AwaitMachines => {
            let mut urls = journal.cluster.api_urls.clone();
            urls.push(proof::KUBELET.to_owned());
            // While it waits, this machine tells the others that its containers have stopped. The
            // witness sends that *proof* on the API and kubelet ports, which Caravel has freed.
            let witness = Witness::of_caravel_stop(&urls).await;
            if journal.role == Role::Node {
                witness.during(Box::pin(await_old_api(journal, skip))).await
            } else {
                witness
                    .during(Box::pin(await_machines(journal, skip)))
                    .await
            }
        }
        RevertStep::StartOld => {
            // An interrupted migration may have left a containerd running, which would keep k3s
            // from starting its own.
            containers::kill_own_containerd(&journal.installation);
            service::enable(&journal.installation).await
        }
        // Remove the admission policy that has denied writes to the old cluster since the
        // migration.
        RevertStep::Unfreeze => {
            poll_while_pending(async || {
                // k3s writes its kubeconfig again when it starts.
                let api = Api::open(&journal.installation.admin_kubeconfig);
                let unfrozen = async { anyhow::Ok(freeze::cancel(&api?).await?) }.await;
                Ok(unfrozen
                    .err()
                    .map(|error| format!("waiting for the old API: {}", describe(&error))))
            })
            .await
        }
    }
}

/// Waits on a node until the old API responds again. Until then, the servers may still need this
/// node's proof.
async fn await_old_api(journal: &Journal, skip: &[String]) -> Result<()> {
    let url = &journal.url;
    poll_while_pending(async || {
        let proofs = proof::collect([url], &journal.old_ca).await;
        let is_done = skip.contains(url) || proofs.get(url.as_str()) == Some(&Proof::OldRunning);
        Ok((!is_done)
            .then(|| format!("waiting for the old API; pass --skip {url} if that server is off")))
    })
    .await
}

/// Waits on a server until each machine that is not skipped has proved that Caravel has stopped.
async fn await_machines(journal: &Journal, skip: &[String]) -> Result<()> {
    let cluster = &journal.cluster;
    let mut listeners = cluster.listeners.clone();
    listeners.retain(|_, machine| !skip.contains(machine));
    poll_while_pending(async || {
        let proofs = proof::collect(listeners.keys(), &journal.old_ca).await;
        let running = Vec::from_iter(proof::unproven(&listeners, &cluster.api_urls, &proofs));
        Ok(waiting_for(&running).map(|text| format!("{text}; --skip names those that are off")))
    })
    .await?;
    if cluster.servers.len() > 1 {
        // Keep serving the proof until the other servers have polled once more. The old API cannot
        // stand in for the proof, because it may have no quorum until they have started too.
        tokio::time::sleep(proof::TIMEOUT * 2).await;
    }
    Ok(())
}

/// Gives the volumes and the pods' directories back to the old installation, renames Caravel's
/// datastore, and restores the earlier configuration file.
fn return_files(journal: &Journal, config: &Path) -> Result<()> {
    if let Some(storage) = &journal.installation.storage {
        volumes::rename_all(&journal.volumes, Path::new(CARAVEL_STORAGE), storage)?;
    }
    volumes::return_pods()?;
    let directory = uninstall::server_directory(config)?;
    // `db` is Caravel's datastore, and `db.committed` is left by an interrupted import.
    for (name, suffix) in [("db", ""), ("db.committed", "-import")] {
        let datastore = directory.join(name);
        if datastore.exists() {
            let now = caravel_api::time::now().as_second();
            let renamed = directory.join(format!("db.before-{now}{suffix}"));
            caravel_host::files::rename(&datastore, renamed)
                .with_context(|| format!("rename {}", datastore.display()))?;
        }
    }
    let current = read_config(config)?;
    if current != journal.config_before {
        let saved = config.with_extension("yaml.reverted");
        write_config(&saved, &current)?;
        println!("      Caravel's settings are saved in {}", saved.display());
        write_config(config, &journal.config_before)?;
    }
    Ok(())
}
