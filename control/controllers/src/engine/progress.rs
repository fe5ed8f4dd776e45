//! Records whether the loops that run only on the leader, such as the controllers, have run, and
//! whether they have caught a panic. The server survives such a panic, but an upgrade uses it as a
//! sign that the new version is broken.

use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Debug, Default)]
pub struct Progress {
    has_run: AtomicBool,
    has_panicked: AtomicBool,
}

impl Progress {
    pub fn record_run(&self) {
        self.has_run.store(true, Ordering::Relaxed);
    }

    pub fn record_panic(&self) {
        self.has_panicked.store(true, Ordering::Relaxed);
    }

    pub fn has_run(&self) -> bool {
        self.has_run.load(Ordering::Relaxed)
    }

    pub fn has_panicked(&self) -> bool {
        self.has_panicked.load(Ordering::Relaxed)
    }
}
