//! Chooses the first revision of a restored or reset cluster, so that the new cluster reuses no
//! revision of an earlier cluster (ADR 75).
//!
//! The first revision is normally the Unix time in microseconds. No cluster commits more than one
//! revision per microsecond, so this number is above every revision of an earlier cluster. If the
//! clock cannot be trusted, the first revision is the snapshot's revision plus a large gap
//! (`REVISIONS_APART`) and a random offset.

use caravel_auth::signing_time;
use caravel_store::backup::REVISIONS_APART;
use std::hash::{BuildHasher as _, RandomState};
use std::time::{SystemTime, UNIX_EPOCH};

/// The upper bound of the random offset. Counted in microseconds, it is about twelve days.
const MAX_RANDOM_OFFSET: u64 = 1 << 40;

/// Returns the first revision of a cluster that is restored from a snapshot with the revision
/// `saved`.
pub(super) fn first(saved: u64, now: SystemTime) -> u64 {
    let elapsed = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    match u64::try_from(elapsed.as_micros()) {
        Ok(micros) if micros > saved && !signing_time::is_impossible(now) => micros,
        // Either this machine's clock is behind, or the snapshot comes from a cluster that was
        // itself restored while the clock was ahead.
        _ => saved + REVISIONS_APART + RandomState::new().hash_one(saved) % MAX_RANDOM_OFFSET,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn restores_do_not_share_revisions() {
        let at = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
        let today = 1_800_000_000;
        let restored = first(500, at(today));
        assert!(restored < 1 << 53, "a JSON number holds it exactly");
        // One second later, restore an older snapshot, the same snapshot, or a snapshot that was
        // taken of the restored cluster.
        for saved in [1, 500, restored + 10] {
            assert_eq!(first(saved, at(today + 1)), restored + 1_000_000);
        }
        for (saved, wrong_time) in [(500, at(60)), (restored, at(today - 1))] {
            assert!(first(saved, wrong_time) >= saved + REVISIONS_APART);
            assert_ne!(first(saved, wrong_time), first(saved, wrong_time));
        }
    }
}
