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
        // These are all timeouts.
        timing: Timing {
            commit: Duration::from_secs(4),
            leader_within: Duration::from_secs(3),
            contact: Duration::from_secs(5),
            snapshot: Duration::from_secs(20),
            stall: Duration::from_secs(4),
            ..Timing::default()
        },
        limits: Limits {
            log_bytes: 24 << 10,
            tail_bytes: 256 << 10,
            // Changed objects are written to disk after a short delay, and in tiny steps.
            behind: WriteBehind {
                span: Duration::from_millis(200),
                lag: Duration::from_millis(300),
                bytes: 4 << 10,
                step: 200,
                pace: Duration::from_millis(5),
            },
            ..Limits::default()
        },
        // The watch cache, which has one ring of recent events for each kind.
        rings: RingLimits {
            bytes: 48 << 10,
            burst: Duration::ZERO,
            age: Duration::from_secs(30),
            progress: Duration::from_secs(2),
        },
        ..StoreConfig::memory()
    }
}
