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
mod attacher;
pub mod encryption;
#[cfg(any(test, feature = "test-hooks"))]
mod fake;
pub mod firewall;
pub mod ipam;
mod leave;
pub mod links;
pub mod listeners;
pub mod liveness;
pub mod member;
mod monitor;
pub mod netns;
pub mod plugin;
pub mod pods;
pub mod policy;
pub mod probe;
mod ranges;
mod raw;
pub mod routes;
pub mod services;
mod spawn;
mod syntax;
pub mod sysctl;
pub mod tuning;
pub mod tunnel;

pub use attacher::Attacher;
#[cfg(any(test, feature = "test-hooks"))]
pub use fake::FakeNetwork;
pub use leave::{disconnect, leave};
pub use monitor::Monitor;
pub use pods::{Attached, NetworkConfig, NetworkError, PodNetwork};
pub use services::{Firewall, FirewallError, RuleDiff, ServiceProxy};
