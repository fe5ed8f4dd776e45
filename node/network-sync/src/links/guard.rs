//! Applies a *guard*, and notices when another process changes it. A guard is an nftables table
//! that protects a tunnel: for VXLAN it filters the tunnel's port, and for WireGuard it drops
//! unencrypted pod traffic.

use caravel_host::spawn_blocking;
use caravel_network::services::Nft;
use caravel_network::{Firewall as _, FirewallError, Monitor, RuleDiff};

use crate::shared::netlink::Subscription;

/// Keeps one table applied, and reapplies it only if the desired rules change, or if another
/// process changes the table in the kernel.
pub(crate) struct Guard {
    /// Subscribes to the kernel's notifications about changes of the table.
    monitor: fn() -> std::io::Result<Monitor>,
    /// The `nft` script that was last applied, or `None` if the table may differ from it.
    applied: Option<RuleDiff>,
    /// The subscription to those notifications. It exists only while there is a table.
    events: Option<Subscription>,
}

impl Guard {
    pub fn new(monitor: fn() -> std::io::Result<Monitor>) -> Self {
        Self {
            monitor,
            applied: None,
            events: None,
        }
    }

    /// Applies `rules` unless they are already applied. `has_table` is false if `rules` only
    /// delete the table, because there is no tunnel.
    pub async fn apply(&mut self, rules: RuleDiff, has_table: bool) -> Result<(), FirewallError> {
        if self.applied.take().as_ref() != Some(&rules) {
            self.events = has_table.then(|| Subscription::new((self.monitor)()));
            let change = rules.clone();
            // Ignore a failure to delete the table. A node without a tunnel may have a kernel that
            // lacks the nftables family `inet`, and then even the deletion fails.
            (spawn_blocking(move || Nft.apply(&change)).await)
                .or_else(|error| if has_table { Err(error) } else { Ok(()) })?;
            // Discard the notifications that this process's own change has caused.
            self.events.as_ref().map(Subscription::drain);
        }
        self.applied = Some(rules);
        Ok(())
    }

    /// Waits until another process changes the table. Cancel-safe.
    pub async fn changed(&mut self) {
        match &self.events {
            Some(events) => events.changed().await,
            None => std::future::pending().await,
        }
        self.applied = None;
    }
}
