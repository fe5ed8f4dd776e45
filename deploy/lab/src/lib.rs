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
//! The names of links, tables and cgroups are derived from the directory ([`layout`]), and
//! processes are found by their cgroup ([`cgroups`]), so `down` also cleans up after a crash. A lab
//! must never touch what belongs to another lab or to the machine.

pub mod balance;
pub mod cgroups;
pub mod cni;
pub mod cut;
pub mod daemon;
pub mod delay;
pub mod disk;
pub mod down;
pub mod enter;
pub mod environment;
pub mod features;
pub mod host;
pub mod images;
pub mod isolation;
pub mod layout;
pub mod links;
pub mod memory;
pub mod mounts;
mod namespaces;
pub mod nat;
pub mod process;
pub mod reboot;
pub mod record;
pub mod resolver;
mod spawn;
pub mod status;
pub mod subnet;
pub mod up;

pub use layout::Layout;
pub use record::{Host, Record, Role};
pub use up::UpOptions;
