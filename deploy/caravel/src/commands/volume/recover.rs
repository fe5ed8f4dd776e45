//! `caravel volume recover`: lists the PersistentVolumeClaims that have backups in a restic
//! repository, and restores the selected ones, one at a time.
//!
//! Listing needs no cluster. Names and tags come from the repository, so `plain` escapes the
//! control characters in them.

mod choice;
mod cluster;
mod password;
mod settings;
mod source;

use super::table::{age, aligned};
use crate::cli::RecoverArgs;
use anyhow::{Result, ensure};
use caravel_api::{ObjectName, time};
use caravel_backup::job::Backup;
use caravel_backup::mib;
use caravel_client::describe;
use caravel_diagnostics::plain::plain;
use cluster::{Cluster, Recovered};
use source::{BackupRepository, StoredClaim};

/// Runs the command, and returns its last line of output.
pub(super) async fn run(args: &RecoverArgs) -> Result<String> {
    let mut source = BackupRepository::open(args)?;
    let claims = choice::selected(source.claims().await?, &args.claims)?;
    if let Some(first) = claims.first() {
        // The password file may end in white space. Try on one claim whether that is part of the
        // password.
        source.choose_password(first).await;
    }
    if args.claims.is_empty() && !args.all {
        return list(&source.read(claims).await);
    }
    ensure!(
        args.backup.is_none() || claims.len() == 1,
        "--backup needs one claim, but {} are selected",
        claims.len()
    );
    let cluster = Box::pin(Cluster::connect(args, &source)).await?;
    let (mut restored, mut earlier, mut failed) = (0, 0, 0);
    let stored = source.read(claims).await;
    let newest = Vec::from_iter(
        stored
            .iter()
            .filter_map(|claim| claim.backups.as_ref().ok()?.first().cloned()),
    );
    for StoredClaim { name, backups } in stored {
        let result = match backups {
            Ok(backups) => Box::pin(cluster.recover(&name, &backups, &newest)).await,
            Err(error) => Err(error),
        };
        match result {
            Ok(Recovered::Now) => restored += 1,
            Ok(Recovered::Earlier) => earlier += 1,
            Err(error) => {
                failed += 1;
                warn(&name, &describe(&error));
            }
        }
    }
    let summary = format!("{restored} restored, {earlier} already restored");
    ensure!(
        failed == 0,
        "{summary}, {failed} not restored. Correct the causes above, and run the command again before you start their pods"
    );
    Ok(summary)
}

fn list(claims: &[StoredClaim]) -> Result<String> {
    let mut rows = Vec::new();
    let mut has_estimates = false;
    for StoredClaim { name, backups } in claims {
        for backup in choice::newest_of_each_volume(backups.as_deref().unwrap_or_default()) {
            has_estimates |= backup.capacity.is_none();
            rows.push(row(name, backup));
        }
    }
    let header = [
        "NAMESPACE",
        "CLAIM",
        "SIZE",
        "CLASS",
        "DATA",
        "AGE",
        "BACKUP",
        "VOLUME",
    ];
    print!("{}", aligned(header, rows));
    if has_estimates {
        eprintln!(
            "A size with ~ is derived from the data, because its backup records neither a size nor a class."
        );
    }
    // Warn of each claim whose backups are unreadable, or for which a restore could not choose a
    // backup without `--backup`.
    for StoredClaim { name, backups } in claims {
        match backups {
            Ok(backups) => {
                if let Err(error) = choice::backup(backups, None, time::now()) {
                    warn(name, &describe(&error));
                }
            }
            Err(error) => warn(name, &describe(error)),
        }
    }
    let unreadable = claims.iter().filter(|claim| claim.backups.is_err()).count();
    ensure!(
        unreadable == 0,
        "{unreadable} of {} claims could not be read",
        claims.len()
    );
    eprintln!("Nothing was restored. To restore, add NAMESPACE/CLAIM, NAMESPACE or --all.");
    Ok(String::new())
}

fn row(name: &ObjectName, backup: &Backup) -> [String; 8] {
    let mark = if backup.capacity.is_some() { "" } else { "~" };
    let cells = [
        name.namespace.clone(),
        name.name.clone(),
        format!("{mark}{}", choice::size(backup)),
        // Cut the class to the longest valid name.
        format!("{:.253}", backup.class.as_deref().unwrap_or("<default>")),
        mib(backup.bytes),
        age(backup),
        backup.id.clone(),
        backup.volume.clone(),
    ];
    cells.map(|cell| plain(&cell).into_owned())
}

fn warn(name: &ObjectName, text: &str) {
    eprintln!("{name}: {}", plain(text));
}
