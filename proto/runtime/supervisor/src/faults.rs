//! Injects panics and stalls into *components*, the supervised loops of a daemon. This module is
//! for tests, and the released program does not include it.
//!
//! The environment variable `CARAVEL_TEST_FAULTS` names a directory. If a file `NAME.panic` appears
//! in it, the file is removed and the component NAME panics once. While a file `NAME.stall` exists,
//! the component is not polled, and after one second it is reported as stalled.

use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use tokio::time::sleep;

use crate::monitor::{Monitor, busy_for};
use crate::statuses::Statuses;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

impl Statuses {
    /// Makes a component panic as soon as it runs. Returns whether the component exists.
    pub fn inject_panic(&self, name: &str) -> bool {
        let monitor = self.find(name);
        monitor
            .inspect(|monitor| monitor.injected_panic.notify_one())
            .is_some()
    }
}

/// Runs a component's `work` with the injected faults. `monitor` holds that component's status.
pub(crate) async fn with_faults<T>(monitor: &Monitor, work: impl Future<Output = T>) -> T {
    let directory = std::env::var_os("CARAVEL_TEST_FAULTS").map(PathBuf::from);
    let file = directory.map(|directory| directory.join(monitor.name));
    let mut work = pin!(work);
    loop {
        // Check the files before polling, so that they also affect a component that finishes at
        // once.
        if let Some(file) = &file {
            if std::fs::remove_file(file.with_extension("panic")).is_ok() {
                monitor.injected_panic.notify_one();
            }
            // The component is reported as stalled if this guard is held for more than a second.
            let _stall_deadline = busy_for(Duration::from_secs(1));
            while file.with_extension("stall").exists() {
                sleep(CHECK_INTERVAL).await;
            }
        }
        tokio::select! {
            biased;
            () = monitor.injected_panic.notified() => panic!("injected by a test"),
            result = &mut work => return result,
            () = sleep(CHECK_INTERVAL), if file.is_some() => {}
        }
    }
}
