//! Checks a restic repository, and repairs it until its index lists only intact packs. A snapshot
//! refers to *blobs*, which are stored in files called *packs*. The *index* says which pack has
//! which blob.

use caravel_backup::job::Subset;

use crate::error::JobError;
use crate::restic::Restic;
use crate::restic::damage::Repair;

/// A repository can have four kinds of damage at once, which are repaired in this order: a corrupt
/// index, truncated packs, lost packs and corrupt packs.
const MAX_REPAIRS: usize = 4;

#[derive(Clone, Copy)]
pub(crate) struct Health {
    /// Whether every snapshot has all its blobs.
    pub is_intact: bool,
    pub was_repaired: bool,
}

/// `read_data` selects the packs whose content is verified too, as `--read-data-subset` does.
pub(crate) fn check_and_repair(
    restic: &Restic<'_>,
    read_data: Option<Subset>,
) -> Result<Health, JobError> {
    let mut repairs = 0;
    loop {
        let damage = restic.check(read_data)?;
        let health = Health {
            is_intact: !damage.has_incomplete_snapshots,
            was_repaired: repairs > 0,
        };
        if !damage.is_found() {
            return Ok(health);
        }
        let args = match damage.repair(restic.version()?, health.was_repaired) {
            Repair::None => return Ok(health),
            Repair::Run(args) if repairs < MAX_REPAIRS => args,
            Repair::Run(_) => {
                return Err(JobError::Damaged(
                    "some damage remains after its repair".into(),
                ));
            }
            Repair::Impossible(packs) => {
                return Err(JobError::Damaged(format!(
                    "install restic 0.17 or later, or move these corrupt files out of its folder `data`, and back up again: {:.400}",
                    packs.join(" ")
                )));
            }
        };
        match restic.repair(&args) {
            Ok(()) => repairs += 1,
            // The storage works, but the repository is locked or full, so the damage is real.
            Err(error) if error.is_locked() || error.is_full() => {
                return Err(JobError::Damaged(format!("its repair failed: {error}")));
            }
            // Do not report any other failure as damage. The storage backend may be down, which
            // makes `restic check` report every pack as lost.
            Err(error) => return Err(error),
        }
    }
}
