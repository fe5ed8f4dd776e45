//! A node's pods, containers and images in the terms of the Container Runtime Interface. See docs/reference/cri.md.
//!
//! This crate does no I/O: the node's agent reads a [`Snapshot`] and serves the socket. Fields,
//! labels, filters and status codes follow the kubelet together with containerd's CRI plugin.

pub mod budget;
mod container;
pub mod events;
pub mod image;
pub mod info;
mod refusal;
mod sandbox;
mod snapshot;
pub mod stats;
#[cfg(test)]
mod tests;

pub use container::Container;
pub use refusal::refusal;
pub use sandbox::{Sandbox, sandbox_id};
pub use snapshot::Snapshot;
