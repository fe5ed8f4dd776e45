//! Drops the privileges that a daemon does not need: its root user, its capabilities and system calls (ADR 45).
//!
//! Capabilities and seccomp filters belong to a thread, so they must be set before the process starts a second one.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod process;
mod seccomp;
mod shared_file;
pub mod sockets;
mod users;

pub use caps::Capability;
pub use process::{confine, restrict};
pub use shared_file::SharedFile;
pub use users::{Service, is_reserved};
