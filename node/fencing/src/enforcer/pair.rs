//! Keeps two *enforcer* processes running outside the daemon. If the node fails to renew its Lease
//! in time, they kill the *fenced* pods, which may run only while that Lease is valid. There are
//! two in case one is dead, frozen or being upgraded. Only the first feeds the watchdog device.
//!
//! Each process is configured by an *order* file, which the daemon writes, and exits when that file
//! changes or is removed. The process writes a status file as its heartbeat.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use caravel_runtime::deadlines::now;
use tokio::time::{sleep, timeout};

use super::protocol::{COMMAND, Node, Order, Status, read, status_path, write};
use super::{Enforcer, EnforcerError};
use crate::settings::Settings;

/// A process that has written no status for this long is replaced.
const MAX_SILENCE: Duration = Duration::from_secs(2);
const START_TIMEOUT: Duration = Duration::from_secs(3);
const EXIT_TIMEOUT: Duration = Duration::from_millis(500);

pub struct Pair {
    /// The executable to run. It must handle the subcommand [`COMMAND`].
    pub program: PathBuf,
    /// The paths at which an enforcer finds the pods' deadlines, volumes and cgroups.
    pub node: Node,
    pub settings: Settings,
}

#[async_trait::async_trait]
impl Enforcer for Pair {
    async fn ensure(&self) -> Result<Duration, EnforcerError> {
        let [first_path, second_path] = self.order_paths();
        // The two are handled in turn, so that one keeps running while the other is replaced.
        let second = self.ensure_process(&second_path, None).await;
        let first = self
            .ensure_process(&first_path, self.settings.watchdog.clone())
            .await;
        // One enforcer is enough, unless the one that must feed a watchdog has failed.
        match (first, second) {
            (Err(error), _) if self.settings.watchdog.is_some() => Err(error),
            (Ok(watchdog_timeout), Err(error)) | (Err(error), Ok(watchdog_timeout)) => {
                tracing::warn!(%error, "only one fence enforcer is running");
                Ok(watchdog_timeout)
            }
            // Both are running, or both have failed.
            (first, _) => first,
        }
    }

    fn warning(&self) -> Option<String> {
        let device = self.settings.watchdog.as_ref()?.display();
        let [first_path, _] = self.order_paths();
        let status = read::<Status>(&status_path(&first_path)).ok()?;
        // A watchdog without the "magic close" feature stops whenever its device is closed.
        status.stops_on_close.then(|| {
            format!(
                "fencing-watchdog {device} lacks magic close, so it does not reset the machine if the fence enforcers are killed, \
                 unless its driver has the option nowayout"
            )
        })
    }

    fn dismiss(&self) {
        for path in self.order_paths() {
            // Removing the order makes its process exit. Errors are ignored, because the file
            // usually does not exist.
            _ = std::fs::remove_file(path);
        }
    }
}

impl Pair {
    /// The paths of the two processes' order files.
    fn order_paths(&self) -> [PathBuf; 2] {
        ["fencing/first.order", "fencing/second.order"].map(|name| self.node.run_dir.join(name))
    }

    /// Makes sure that a healthy enforcer runs with an up-to-date order file at `path`. `device` is
    /// the watchdog that the enforcer should arm. Returns that watchdog's timeout.
    async fn ensure_process(
        &self,
        path: &Path,
        device: Option<PathBuf>,
    ) -> Result<Duration, EnforcerError> {
        let old = read::<Status>(&status_path(path)).ok();
        // Reuse the running process's ID, so that this order differs from the stored one only if
        // the configuration or the version has changed.
        let mut order = Order {
            id: old.as_ref().map_or(0, |status| status.id),
            version: env!("CARGO_PKG_VERSION").into(),
            node: self.node.clone(),
            // `margin` is the timeout to request from the watchdog.
            watchdog: device.map(|device| (device, self.settings.margin)),
        };
        let is_current = read::<Order>(path).is_ok_and(|stored| stored == order);
        let is_healthy = |old: &Status| old.process.is_alive() && now() < old.at + MAX_SILENCE;
        let status = match old {
            Some(old) if is_current && is_healthy(&old) => old,
            old => {
                if is_current {
                    tracing::warn!("replacing a fence enforcer that has died or is frozen");
                }
                // A new ID changes the file, and tells the new process's status from the old one's.
                order.id = caravel_host::random::value();
                self.replace(path, &order, old).await?
            }
        };
        status.watchdog.map_err(EnforcerError::Watchdog)
    }

    /// Writes a new order, waits for the `old` process to exit, and starts a new process.
    async fn replace(
        &self,
        path: &Path,
        order: &Order,
        old: Option<Status>,
    ) -> Result<Status, EnforcerError> {
        let directory = path.with_file_name("");
        std::fs::create_dir_all(directory)?;
        write(path, order)?;
        if let Some(Status { process, .. }) = old {
            // Let the old process exit first: only a clean exit disarms the watchdog, and only
            // one process can have the device open.
            let has_exited = || (!process.is_alive()).then_some(());
            if poll(EXIT_TIMEOUT, has_exited).await.is_none() {
                process.signal(libc::SIGKILL)?;
                poll(EXIT_TIMEOUT, has_exited).await;
            }
        }
        // The process daemonizes at once, and Tokio reaps the direct child.
        tokio::process::Command::new(&self.program)
            .arg(COMMAND)
            .arg(path)
            .stdin(Stdio::null())
            .spawn()?;
        let status = || {
            read::<Status>(&status_path(path))
                .ok()
                .filter(|status| status.id == order.id)
        };
        poll(START_TIMEOUT, status)
            .await
            .ok_or(EnforcerError::Silent)
    }
}

async fn poll<T>(limit: Duration, check: impl Fn() -> Option<T>) -> Option<T> {
    let polling = async move {
        loop {
            if let Some(value) = check() {
                return value;
            }
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(limit, polling).await.ok()
}
