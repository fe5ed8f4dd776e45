//! Chooses the first revision of a restored or reset cluster, so that no earlier cluster has used it (ADR 75).

use caravel_auth::signing_time;
use caravel_store::backup::REVISIONS_APART;
use std::hash::{BuildHasher as _, RandomState};
use std::time::{SystemTime, UNIX_EPOCH};

/// The range of the random offset. It is twelve days on the clock's scale.
const SPREAD: u64 = 1 << 40;

/// Normally the Unix time in microseconds, since no cluster commits more than one revision per microsecond. `saved` is
/// the snapshot's revision.
pub(super) fn first(saved: u64, now: SystemTime) -> u64 {
    let elapsed = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    match u64::try_from(elapsed.as_micros()) {
        Ok(micros) if micros > saved && !signing_time::is_impossible(now) => micros,
        // This clock is wrong, or that of an earlier restore was.
        _ => saved + REVISIONS_APART + RandomState::new().hash_one(saved) % SPREAD,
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
        assert!(restored < 1 << 53, "exact as a float");
        // An older snapshot, the same one, and one of the restored cluster.
        for saved in [1, 500, restored + 10] {
            assert_eq!(first(saved, at(today + 1)), restored + 1_000_000);
        }
        for (saved, wrong) in [(500, at(60)), (restored, at(today - 1))] {
            assert!(first(saved, wrong) >= saved + REVISIONS_APART);
            assert_ne!(first(saved, wrong), first(saved, wrong));
        }
    }
}
