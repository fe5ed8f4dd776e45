//! The edge that stops pods at their deadlines, whether or not the daemon runs.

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
    /// Makes sure that deadlines are enforced. Returns the watchdog's timeout, or zero without one.
    async fn ensure(&self) -> Result<Duration, EnforcerError>;

    /// Describes a guarantee that the armed watchdog lacks.
    fn warning(&self) -> Option<String> {
        None
    }

    /// Ends the enforcement, and disarms the watchdog.
    fn dismiss(&self);
}
