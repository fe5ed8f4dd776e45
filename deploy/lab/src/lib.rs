//! Runs a whole cluster on one machine, for `make up`, the end-to-end tests and people trying
//! Caravel.
//!
//! - A *lab* is one such cluster, identified by its directory.
//! - The *machine* is the real computer that runs the lab.
//! - A *host* is a simulated server, node or router: a set of namespaces with its own daemon,
//!   addresses, files and cgroups.
//! - A *segment* is a simulated network: a bridge with a /24.
//! - A *pin* is a bind mount that keeps a host's namespace alive.
//!
//! The names of network interfaces, nftables tables and cgroups are derived from the lab's
//! directory ([`layout`]), and processes are found by their cgroup ([`hosts::cgroups`]), so `down`
//! also cleans up after a crash. A lab must never touch what belongs to another lab or to the
//! machine.

pub mod down;
pub mod environment;
mod faults;
mod hosts;
pub mod layout;
mod network;
pub mod record;
mod spawn;
pub mod status;
pub mod up;

pub use faults::{cut, delay, disk, isolation, memory, reboot};
pub use hosts::{cgroups, daemon, enter, features, host, images, mounts, process};
pub use layout::Layout;
pub use network::{balance, cni, links, nat, resolver, subnet};
pub use record::{Host, Record, Role};
pub use up::UpOptions;
