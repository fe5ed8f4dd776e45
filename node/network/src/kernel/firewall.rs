//! Lets the pods' packets through the host's own firewall. An accept rule in Caravel's table is not
//! enough, because any other table can still drop the packet.
//!
//! The module `iptables` adds rules to the iptables chains, as is customary beside ufw and Docker.
//! Other nftables tables are never changed: the module `foreign` only suggests commands to the
//! administrator.

mod foreign;
mod iptables;

use std::net::IpAddr;

use caravel_net::Cidrs;

pub use foreign::{Hook, remedy, suspects};
pub(crate) use iptables::remove;
pub use iptables::{IptablesError, allow};

/// The traffic that the host's firewall must allow for pods.
#[derive(Clone, Debug)]
pub struct Needs {
    pub pods: Cidrs,
    pub bridge: String,
    /// The local address of cluster DNS and of the API load balancer.
    pub dns: IpAddr,
    pub api_port: u16,
}
