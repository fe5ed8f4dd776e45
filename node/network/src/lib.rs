//! The network of one machine: pod addresses and links, routes and tunnels to the other nodes' pods, the
//! packet rules that make Services, host ports and NetworkPolicies work, and addresses that move between machines.
//!
//! Decisions (`ipam`, `services::compile`, `services::diff`, `routes::plan`) are pure; the kernel is
//! reached only through `links` (netlink) and `services::nft`. Pods hang on one bridge, each with a
//! /32 or /128 address and the bridge as its gateway, so that every packet crosses the host's IP stack and
//! Service translation can be undone on the way back without bridge netfilter.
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
pub mod tunnel;

pub use attacher::Attacher;
#[cfg(any(test, feature = "test-hooks"))]
pub use fake::FakeNetwork;
pub use leave::{disconnect, leave};
pub use monitor::Monitor;
pub use pods::{Attached, NetworkConfig, NetworkError, PodNetwork};
pub use services::{Firewall, FirewallError, RuleDiff, ServiceProxy};
