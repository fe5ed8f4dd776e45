//! `caravel migrate finish`: deletes the old k3s or kubeadm installation. It is the only step of a
//! migration that cannot be undone. The [`Journal`] is the saved state of this machine's migration.

use super::{print_lines, read_config};
use crate::commands::machine::uninstall::confirmed;
use anyhow::{Result, ensure};
use caravel_migration::journal::{Direction, Journal};
use caravel_migration::machine::service;
use caravel_migration::steps::Step;
use std::path::Path;

/// Returns whether the old installation was deleted. `yes` skips the confirmation prompt.
pub async fn run(mut journal: Journal, yes: bool, config: &Path) -> Result<bool> {
    ensure!(
        journal.done.contains(&Step::StartCaravel)
            && !matches!(journal.direction, Direction::Reverting(_)),
        "this machine has not moved to Caravel, so it still needs the old installation"
    );
    let paths = service::leftovers(&journal.installation);
    service::ensure_unused(&paths, &read_config(config)?)?;
    println!(
        "This deletes the old cluster's datastore, keys and manifests, so that it cannot be reverted to:"
    );
    print_lines(paths.iter().map(|path| format!("    {}", path.display())));
    // `false` omits the prompt's own warning of data loss, because the paths were just listed.
    if !yes && !confirmed(false)? {
        println!("nothing was done");
        return Ok(false);
    }
    journal.direction = Direction::Finishing;
    journal.save()?;
    service::remove(&journal.installation, &paths).await?;
    println!(
        "The {} installation was deleted.",
        journal.installation.name()
    );
    if journal.installation.is_server {
        println!(
            "Its users' certificates and tokens work until you rotate the CA: see `caravel certificate rotate-ca`."
        );
    }
    journal.remove()?;
    Ok(true)
}
