//! Makes a component, one of a daemon's supervised loops, panic or stall in tests. The released
//! program does not include this.
//!
//! `CARAVEL_TEST_FAULTS` names a directory. A file `NAME.panic` in it makes the component NAME
//! panic once, and is removed. While a file `NAME.stall` exists, the component is not polled, and
//! after one second it is reported as stalled.

use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use tokio::time::sleep;

use crate::monitor::{Monitor, busy_for};
use crate::statuses::Statuses;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

impl Statuses {
    /// Makes a component panic as soon as it runs. Returns whether there is one of this name.
    pub fn inject_panic(&self, name: &str) -> bool {
        let monitor = self.find(name);
        monitor
            .inspect(|monitor| monitor.injected_panic.notify_one())
            .is_some()
    }
}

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
