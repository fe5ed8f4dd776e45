//! Applies a *guard*, and notices when another process changes it. A guard is an nftables table
//! that protects a tunnel: for VXLAN it filters the tunnel's port, and for WireGuard it drops
//! unencrypted pod traffic.

use caravel_host::spawn_blocking;
use caravel_network::services::Nft;
use caravel_network::{Firewall as _, FirewallError, Monitor, RuleDiff};

use crate::shared::netlink::Subscription;

/// Keeps one table applied, and reapplies it only if its rules or the kernel's table change.
pub(crate) struct Guard {
    monitor: fn() -> std::io::Result<Monitor>,
    applied: Option<RuleDiff>,
    /// The subscription exists only while there is a table.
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

    /// Applies `rules` unless they are already applied. `has_table` is false if they only remove
    /// the table.
    pub async fn apply(&mut self, rules: RuleDiff, has_table: bool) -> Result<(), FirewallError> {
        if self.applied.take().as_ref() != Some(&rules) {
            self.events = has_table.then(|| Subscription::new((self.monitor)()));
            let change = rules.clone();
            // Ignore a failed removal: without a tunnel, the kernel need not support the nftables
            // family `inet`.
            (spawn_blocking(move || Nft.apply(&change)).await)
                .or_else(|error| if has_table { Err(error) } else { Ok(()) })?;
            // Discard the notifications of this change.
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
