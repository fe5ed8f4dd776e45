//! Takes from a daemon the privileges that it does not need: its user, its capabilities and system calls (ADR 45).
//!
//! Capabilities and seccomp filters belong to a thread, so all of this is called before the process starts a second one.

mod process;
mod seccomp;
pub mod sockets;
mod users;

pub use caps::Capability;
pub use process::{confine, restrict};
pub use users::{Service, is_reserved};
