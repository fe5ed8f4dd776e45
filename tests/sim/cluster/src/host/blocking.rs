//! Makes `spawn_blocking` deterministic. A runtime gets one blocking thread, which runs only while
//! the simulation's thread is paused.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier};
use std::time::Duration;

use tokio::runtime::Builder;

pub struct BlockingThread {
    /// Whether Tokio has spawned the thread, which then waits for a call of `run`.
    is_spawned: AtomicBool,
    /// The simulation's thread and the blocking thread meet here before the work, and again after
    /// it.
    barrier: Barrier,
}

impl BlockingThread {
    pub fn install(builder: &mut Builder) -> Arc<Self> {
        let thread = Arc::new(Self {
            is_spawned: AtomicBool::new(false),
            barrier: Barrier::new(2),
        });
        let (spawning, starting, stopping) = (thread.clone(), thread.clone(), thread.clone());
        builder
            .max_blocking_threads(1)
            // The thread exits as soon as its queue is empty, which runs the stop hook.
            .thread_keep_alive(Duration::ZERO)
            // The name hook sets the flag, because it is the only hook that runs on the spawning
            // thread.
            .thread_name_fn(move || {
                spawning.is_spawned.store(true, Ordering::SeqCst);
                "blocking".to_owned()
            })
            .on_thread_start(move || _ = starting.barrier.wait())
            .on_thread_stop(move || _ = stopping.barrier.wait());
        thread
    }

    /// Runs all queued blocking work, and returns whether there was any.
    pub fn run(&self) -> bool {
        let is_spawned = self.is_spawned.swap(false, Ordering::SeqCst);
        if is_spawned {
            // The first wait lets the thread start, and the second lasts until it has finished.
            self.barrier.wait();
            self.barrier.wait();
        }
        is_spawned
    }
}
