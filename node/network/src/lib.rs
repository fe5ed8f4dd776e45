//! The network of one node: pod addresses and veth pairs, routes and tunnels to the other nodes'
//! pods, the nftables rules for Services, host ports and NetworkPolicies, and virtual IPs.
//!
//! Decisions (`ipam`, `services::compile`, `services::diff`, `routes::plan`) are pure. `links`
//! (netlink) and `services::nft` apply them to the kernel. All pods of a node are attached to one
//! bridge, each with a /32 or /128 address and the bridge as its gateway. Every packet therefore
//! crosses the host's IP stack, where a Service's DNAT is reversed for replies without bridge
//! netfilter.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod announce;
mod kernel;
mod nftables;
mod peers;
pub mod pods;
pub mod policy;
pub mod services;

pub use kernel::monitor::Monitor;
pub use kernel::{firewall, links, listeners, netns, sysctl, tuning};
pub use peers::{encryption, liveness, member, routes, tunnel};
pub use pods::attacher::Attacher;
#[cfg(any(test, feature = "test-hooks"))]
pub use pods::fake::FakeNetwork;
pub use pods::leave::{disconnect, leave};
pub use pods::{Attached, NetworkConfig, NetworkError, PodNetwork};
pub use pods::{ipam, plugin, probe};
pub use services::{Firewall, FirewallError, RuleDiff, ServiceProxy};
