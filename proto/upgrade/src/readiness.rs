//! What a node's daemon has shown since it started. The Node's Ready condition outlives a daemon, so it cannot confirm a new one.

use std::sync::atomic::{AtomicBool, Ordering};

static RUNS_CONTAINERS: AtomicBool = AtomicBool::new(false);
static REPORTED_READY: AtomicBool = AtomicBool::new(false);

/// The result of the last trial container.
pub fn runs_containers(runs: bool) {
    RUNS_CONTAINERS.store(runs, Ordering::Relaxed);
}

/// The Ready condition that the API last accepted from this process.
pub fn reported_ready(ready: bool) {
    REPORTED_READY.store(ready, Ordering::Relaxed);
}

pub(crate) fn is_node_ready() -> bool {
    RUNS_CONTAINERS.load(Ordering::Relaxed) && REPORTED_READY.load(Ordering::Relaxed)
}
