//! Copies a restored snapshot's encryption keys to this machine, so that the server can start, and
//! can read the cluster's other snapshots.

use anyhow::{Context as _, Result, ensure};
use caravel_store::keys::{self, KeyError, KeyRing};
use std::path::Path;

/// Checks whether [`adopt`] would find a conflict, and changes nothing. It fails if the snapshot's
/// key directory `from` and this machine's key directory `own` have different keys with one ID.
pub(super) fn check(from: &Path, own: &Path) -> Result<()> {
    let held = match KeyRing::open(own, false) {
        Ok(ring) => ring.bytes(),
        // This machine's keys are missing or damaged. Copying the snapshot's keys may repair them.
        // If they are still unusable after that, `adopt` fails.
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
