//! The host's own firewall, which pods' packets must pass too: an accept in Caravel's table does not help, since every table decides.
//!
//! `iptables` adds rules where that is the custom, as for ufw and Docker. Other nftables tables belong to their owners, so `foreign` only
//! names the commands that they need.

mod foreign;
mod iptables;

use std::net::IpAddr;

use caravel_net::Cidrs;

pub use foreign::{Hook, remedy, suspects};
pub(crate) use iptables::remove;
pub use iptables::{IptablesError, allow};

/// What pods need of the host's firewall.
#[derive(Clone, Debug)]
pub struct Needs {
    pub pods: Cidrs,
    pub bridge: String,
    /// The local address of cluster DNS and of the API load balancer.
    pub dns: IpAddr,
    pub api_port: u16,
}
