//! The [`Enforcer`] trait. A *fenced* pod has opted in to run only while its node keeps renewing
//! its Lease. Each renewal extends the pod's deadline. The enforcer stops the pod if that deadline
//! passes, even if the node's daemon is dead or frozen.
//!
//! An enforcer can also use a watchdog device, which resets the machine if a pod cannot be stopped.

#[cfg(feature = "test-hooks")]
pub(crate) mod fake;
mod pair;
mod process;
mod protocol;
mod watchdog;

use std::time::Duration;

pub use pair::Pair;
pub use process::main;
pub use protocol::{COMMAND, Node, cgroup};

#[derive(Debug, thiserror::Error)]
pub enum EnforcerError {
    #[error("start the fence enforcer: {0}")]
    Start(#[from] std::io::Error),
    #[error("the fence enforcer does not respond")]
    Silent,
    #[error("arm fencing-watchdog: {0}")]
    Watchdog(String),
}

#[async_trait::async_trait]
pub trait Enforcer: Send + Sync {
    /// Starts the enforcer, unless it is already running. Returns the watchdog's timeout, or zero
    /// if there is no watchdog.
    async fn ensure(&self) -> Result<Duration, EnforcerError>;

    /// Returns a warning if the watchdog is armed, but would not reset the machine when the
    /// enforcer is killed.
    fn warning(&self) -> Option<String> {
        None
    }

    /// Stops the enforcer, and disarms the watchdog.
    fn dismiss(&self);
}
