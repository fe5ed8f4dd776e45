//! The Service proxy of one node, which replaces kube-proxy: from Services and EndpointSlices to
//! nftables rules.
//!
//! A change passes through four stages: `table` finds the Services that it affects, `compile`
//! builds their rules, `diff` computes the nft script, and a `Firewall` applies the script.
//!
//! Most Services are only elements of shared nftables maps, and have no chain of their own. More
//! Services therefore slow down neither a change nor a new connection (ADR 24).

mod budget;
mod catalog;
mod compile;
mod dataplane;
mod endpoints;
mod frontends;
mod machine;
mod proxy;
mod reserved;
mod rules;
mod table;
#[cfg(test)]
mod tests;
mod turns;
mod usage;

pub use catalog::{Catalog, HealthCheck, Inputs};
pub use dataplane::conntrack::{delete_flows_of, limits};
pub use dataplane::diff::RuleDiff;
pub use dataplane::nft::Nft;
pub use dataplane::reset::{Cluster, Connections, OutageOutcome};
pub use machine::{DnsPorts, NodeProperties, Occupied};
pub use proxy::ServiceProxy;
pub use rules::host_ports::HostPort;
pub use rules::ruleset::{UdpEndpoints, UdpRoutes};
pub use table::Problem;
pub use usage::Usage;

/// Why the rules could not be changed.
#[derive(Debug, thiserror::Error)]
pub enum FirewallError {
    /// `nft` could not be run.
    #[error("run nft: {0}; install the Debian package nftables")]
    Run(#[from] std::io::Error),
    /// The kernel refused the transaction.
    #[error("nft refused the change: {0}")]
    Refused(String),
    /// `nft` was killed. The change may or may not have been applied.
    #[error("nft did not finish within {0} s")]
    TimedOut(u64),
}

/// The nftables rules of one network namespace. A change is applied atomically.
pub trait Firewall: Send {
    /// Applies the change as one transaction.
    fn apply(&mut self, change: &RuleDiff) -> Result<(), FirewallError>;
    /// Deletes the conntrack entries of UDP flows to the destinations in `routes`, unless a flow's
    /// endpoint is still usable. If the endpoint is unusable only because its node is unreachable,
    /// the entry is restored when that node returns.
    fn delete_stale_udp_flows(&mut self, routes: &UdpRoutes) -> std::io::Result<()>;
    /// Whether Caravel's table exists. Another program may have flushed the ruleset.
    fn has_table(&mut self, family: caravel_net::Family) -> Result<bool, FirewallError>;
}
