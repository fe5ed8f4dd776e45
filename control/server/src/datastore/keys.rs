//! Copies a restored snapshot's encryption keys to this machine, so that its server starts and other snapshots of the
//! cluster can be read.

use anyhow::{Context as _, Result, ensure};
use caravel_store::keys::{self, KeyError, KeyRing};
use std::path::Path;

/// Fails if the key directories `from` and `own` have different keys with the same ID, so that
/// [`adopt`] would fail. It changes nothing.
pub(super) fn check(from: &Path, own: &Path) -> Result<()> {
    let held = match KeyRing::open(own, false) {
        Ok(ring) => ring.bytes(),
        // This machine's keys are missing or damaged. Copying may repair that, and `adopt` fails if
        // it does not.
        Err(KeyError::Missing(_) | KeyError::Bad(..)) => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    for (id, key) in KeyRing::open(from, false)?.bytes() {
        ensure!(
            held.get(&id).is_none_or(|held| *held == key),
            "key {id} in {} is another cluster's key. Move that directory away first",
            own.display()
        );
    }
    Ok(())
}

/// Copies the keys in `from` to `own`, including the retired ones that only older snapshots need.
pub(super) fn adopt(from: &Path, own: &Path) -> Result<()> {
    let ring = KeyRing::open(from, false)?;
    keys::take_over(own, &ring.bytes(), ring.current())
        .and_then(|()| keys::retired::add(own, &keys::retired::all(from)?))
        .and_then(|_| KeyRing::open(own, false))
        .map(drop)
        .with_context(|| format!("copy the keys in {} to {}", from.display(), own.display()))
}
