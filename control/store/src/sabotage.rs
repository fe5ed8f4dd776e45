//! Deliberate bugs, which prove that the tests and simulations detect each class of failure.
//!
//! The bugs need the Cargo feature `sabotage`, which no release enables. The environment variable
//! `CARAVEL_SABOTAGE` selects one bug. Without the feature, [`on`] is `false` at compile time, so
//! neither the bugs nor the variable's name are in the binary.

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sabotage {
    /// Writes are acknowledged as durable without a flush.
    SkipFlush,
    /// A vote is acknowledged before it is on the disk.
    EarlyVote,
    /// A replica that believes that it is the leader serves linearizable reads without confirming a quorum.
    StaleRead,
    /// One watch event in fifty is dropped.
    DropEvent,
    /// A controller's write is forwarded to the next leader, although the leader that ran the
    /// controller was deposed.
    ForwardLoop,
    /// A replica decides its vote from its own log alone, although its disk may have been rolled
    /// back to an older state.
    TrustDisk,
    /// The leader does not purge log entries that a follower still needs, however far that follower
    /// falls behind.
    PinLog,
    /// A leader keeps no extra log for a follower that is catching up.
    TrimUnderSnapshot,
}

/// Whether `CARAVEL_SABOTAGE` selects this bug.
#[cfg(feature = "sabotage")]
pub(crate) fn on(what: Sabotage) -> bool {
    use std::sync::OnceLock;
    static CHOSEN: OnceLock<Option<Sabotage>> = OnceLock::new();
    let chosen = CHOSEN.get_or_init(|| {
        let name = std::env::var("CARAVEL_SABOTAGE").ok()?;
        let chosen = match name.as_str() {
            "skip-flush" => Sabotage::SkipFlush,
            "early-vote" => Sabotage::EarlyVote,
            "stale-read" => Sabotage::StaleRead,
            "drop-event" => Sabotage::DropEvent,
            "forward-loop" => Sabotage::ForwardLoop,
            "trust-disk" => Sabotage::TrustDisk,
            "pin-log" => Sabotage::PinLog,
            "trim-under-snapshot" => Sabotage::TrimUnderSnapshot,
            _ => return None,
        };
        tracing::error!(?chosen, "this program is broken on purpose");
        Some(chosen)
    });
    *chosen == Some(what)
}

/// Always false without the feature.
#[cfg(not(feature = "sabotage"))]
pub(crate) const fn on(_: Sabotage) -> bool {
    false
}
