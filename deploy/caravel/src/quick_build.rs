//! Keeps the *quick build*, which `make up` and `make test` share, away from real machines. That
//! build is unoptimized, and has test hooks, by which environment variables can break a daemon on
//! purpose.

use anyhow::ensure;
use std::os::unix::fs::MetadataExt as _;

const HAS_TEST_HOOKS: bool = cfg!(feature = "sabotage") || !caravel_host::TEST_VARIABLES.is_empty();

/// Says so if this program is unoptimized. The notice goes to standard error, because programs
/// parse the output of `caravel version`.
pub fn print_notice() {
    if cfg!(debug_assertions) {
        eprintln!("This program is unoptimized. `make build` makes the fast one.");
    }
}

/// Fails if this program has test hooks and does not run on a host of a lab.
pub fn refuse_outside_lab() -> anyhow::Result<()> {
    ensure!(
        !HAS_TEST_HOOKS || caravel_lab::host::is_inside()?,
        "this program has test hooks, so it is only for the hosts of a lab: use the one that `make build` or `make package` makes"
    );
    Ok(())
}

/// Like [`refuse_outside_lab`], for the check that a daemon runs before it starts this program in
/// its place. A daemon that already runs this program is only checking its next start.
pub fn refuse_as_upgrade() -> anyhow::Result<()> {
    let file_of = |process: &str| {
        let metadata = std::fs::metadata(format!("/proc/{process}/exe")).ok()?;
        Some((metadata.dev(), metadata.ino()))
    };
    let parents_file = file_of(&nix::unistd::getppid().to_string());
    if parents_file.is_some() && parents_file == file_of("self") {
        return Ok(());
    }
    refuse_outside_lab()
}
