//! The store settings of a simulated Raft replica. The limits are small, so that even a short run
//! trims its log and sends snapshots.

use std::time::Duration;

use caravel_store::{Limits, RingLimits, StoreConfig, Timing, WriteBehind};

pub fn config(id: u64) -> StoreConfig {
    StoreConfig {
        node_id: id,
        cluster: Some(1),
        address: format!("server-{id}"),
        bootstrap: false,
        timing: Timing {
            // A write that is not acknowledged within this time has an unknown outcome.
            commit: Duration::from_secs(4),
            // A request waits this long for a leader to be elected.
            leader_within: Duration::from_secs(3),
            // A replica stops serving after this long without a message from a leader.
            contact: Duration::from_secs(5),
            // Sending a snapshot may take this long.
            snapshot: Duration::from_secs(20),
            // A leader stops keeping old entries for a follower that makes no progress this long.
            stall: Duration::from_secs(4),
            ..Timing::default()
        },
        limits: Limits {
            // The log is trimmed to its newest 24 KiB.
            log_bytes: 24 << 10,
            // Up to 256 KiB of recent log entries are also kept in memory.
            tail_bytes: 256 << 10,
            // A change is written to the log first, and to the database later.
            behind: WriteBehind {
                // Changes are collected for this long, and then written together.
                span: Duration::from_millis(200),
                // The database stays at least this far behind the log.
                lag: Duration::from_millis(300),
                // Once 4 KiB of changes are pending, they are written without those delays.
                bytes: 4 << 10,
                // They are written in steps of 200 bytes, with a pause of 5 ms between steps.
                step: 200,
                pace: Duration::from_millis(5),
            },
            ..Limits::default()
        },
        // The watch cache has one ring buffer of recent events for each kind.
        rings: RingLimits {
            bytes: 48 << 10,
            // A ring may exceed `bytes` for events younger than this. Zero makes the limit strict.
            burst: Duration::ZERO,
            // Older events are evicted even if the ring has space.
            age: Duration::from_secs(30),
            // An idle watch gets a bookmark at this interval.
            progress: Duration::from_secs(2),
        },
        ..StoreConfig::memory()
    }
}
