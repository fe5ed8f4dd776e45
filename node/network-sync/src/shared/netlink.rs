//! Subscribes to netlink events. If subscribing fails, no event is ever reported, and the caller
//! relies on its periodic reconcile.

use caravel_network::Monitor;

pub(crate) struct Subscription(Option<Monitor>);

impl Subscription {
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

    /// Discards the queued events, and returns whether they included a change.
    pub fn drain(&self) -> bool {
        self.0.as_ref().is_some_and(Monitor::drain)
    }
}
