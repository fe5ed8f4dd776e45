//! Reads the local snapshots and the encryption keys again from time to time, so that damage is
//! reported before a restore or a restart needs them.

use super::{Proof, list_checked};
use crate::start::preflight;
use caravel_client::describe;
use caravel_exporter::warnings::Warning;
use std::path::{Path, PathBuf};
use std::time::Duration;

const MAX_INTERVAL: Duration = Duration::from_secs(3600);
const MIN_INTERVAL: Duration = Duration::from_secs(10);

/// Checks the files at the pace of the scheduled snapshots, but at least hourly. Never returns.
pub(super) async fn follow(dir: PathBuf, snapshot_interval: Duration) {
    let interval = if snapshot_interval.is_zero() {
        MAX_INTERVAL
    } else {
        snapshot_interval.clamp(MIN_INTERVAL, MAX_INTERVAL)
    };
    let mut warnings = Vec::new();
    loop {
        tokio::time::sleep(interval).await;
        let dir = dir.clone();
        let found = caravel_host::try_spawn_blocking(move || problems(&dir)).await;
        warnings.clear();
        for (message, remedy) in found.unwrap_or_default() {
            tracing::warn!("{message}: {remedy}");
            warnings.push(Warning::problem(message, remedy));
        }
    }
}

/// Returns a message and its remedy for each damaged file. Blocks.
pub(super) fn problems(dir: &Path) -> Vec<(String, &'static str)> {
    let mut found = Vec::new();
    if let Err(error) = preflight::check_open_store() {
        let message = format!("its next start would fail: {}", describe(&error));
        found.push((message, "correct this before the server restarts"));
    }
    // The scheduled save reports a directory that cannot be read.
    for file in list_checked(dir).unwrap_or_default() {
        if file.proof == Proof::damaged() {
            let message = format!("the snapshot {} is damaged", file.path.display());
            found.push((
                message,
                "delete it, check its disk, and run `caravel snapshot save`",
            ));
        }
    }
    found
}
