//! Copies a restored snapshot's encryption keys to this machine, so that its server starts and other snapshots of the
//! cluster can be read.

use anyhow::{Context as _, Result, ensure};
use caravel_store::keys::{self, KeyError, KeyRing};
use std::path::Path;

/// Fails if [`adopt`] would find another key with the same number. It changes nothing.
pub(super) fn check(from: &Path, own: &Path) -> Result<()> {
    let held = match KeyRing::open(own, false) {
        Ok(ring) => ring.bytes(),
        // The copy may be what repairs the directory. If it does not, `adopt` fails.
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

pub(super) fn adopt(from: &Path, own: &Path) -> Result<()> {
    let ring = KeyRing::open(from, false)?;
    keys::take_over(own, &ring.bytes(), ring.current())
        .and_then(|()| keys::retired::add(own, &keys::retired::all(from)?))
        .and_then(|_| KeyRing::open(own, false))
        .map(drop)
        .with_context(|| format!("copy the keys in {} to {}", from.display(), own.display()))
}
