//! The [`Enforcer`], which stops pods at their deadlines even if the daemon is dead or frozen.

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
    /// Starts the enforcement unless it is running. Returns the watchdog's timeout, or zero without
    /// a watchdog.
    async fn ensure(&self) -> Result<Duration, EnforcerError>;

    /// Returns a warning if the armed watchdog lacks a guarantee.
    fn warning(&self) -> Option<String> {
        None
    }

    /// Stops the enforcement, and disarms the watchdog.
    fn dismiss(&self);
}
