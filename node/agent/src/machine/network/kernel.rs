//! Kernel notifications for the reconcilers. If the subscription fails, their timers remain.

use caravel_network::Monitor;

pub(super) struct Events(Option<Monitor>);

impl Events {
    pub fn new(monitor: std::io::Result<Monitor>) -> Self {
        let warn = |error: &_| tracing::warn!(%error, "cannot subscribe to netlink events");
        Self(monitor.inspect_err(warn).ok())
    }

    pub async fn changed(&self) {
        match &self.0 {
            Some(monitor) => monitor.changed().await,
            None => std::future::pending().await,
        }
    }

    /// Discards what is queued, and returns whether it held a change.
    pub fn drain(&self) -> bool {
        self.0.as_ref().is_some_and(Monitor::drain)
    }
}
