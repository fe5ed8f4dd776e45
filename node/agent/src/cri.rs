//! The CRI socket, for `crictl` and for agents that watch containers. See docs/operate/add-ons.md.
//!
//! It reads what the node runs, and never creates or deletes a pod or a container. While no client is connected, it is one waiting task.

mod events;
mod images;
mod inventory;
mod listener;
mod service;
mod stats;
mod streams;

pub(crate) use listener::serve;
