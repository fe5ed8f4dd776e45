//! The process that carries encrypted pod traffic (ADR 66). It finds a path to each other node, and
//! relays for nodes that cannot reach each other. It configures the kernel's WireGuard, or
//! implements WireGuard in user space if the kernel lacks it.
//!
//! The node's daemon owns the link, its routes and the [`Config`]. This crate knows nothing of the cluster's API.

mod config;
mod device;
mod kernel;
mod keys;
mod mesh;
mod message;
mod service;
mod socket;
mod spawn;
mod userspace;

pub use config::{Config, Implementation, Path, Peer, PeerStatus, Status};
pub use keys::{BadKey, PrivateKey, PublicKey};
pub use service::Service;
pub use userspace::create_tun;

/// The name of the link, and of the nftables table that guards it.
pub const LINK: &str = "caravel-wg";

/// The most bytes that encryption adds to a packet: IPv6 (40), UDP (8), WireGuard (32) and the
/// relay header.
pub const OVERHEAD: u32 = 80 + message::RELAY_HEADER as u32;
