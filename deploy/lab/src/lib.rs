//! A whole cluster on one machine: every host a set of namespaces with its own daemons, addresses, files and cgroups.
//!
//! What `make up`, the end-to-end tests and people trying Caravel use. Everything that a lab leaves on the machine is
//! found again from its directory alone, so `down` also cleans up after a crash: names of links, tables and cgroups
//! are derived from the directory ([`layout`]), processes are found by their cgroup ([`cgroups`]).
//!
//! It must never touch what is not its own: another lab's things, or the machine's.

pub mod balance;
pub mod cgroups;
pub mod cni;
pub mod cut;
pub mod daemon;
pub mod delay;
pub mod down;
pub mod enter;
pub mod environment;
pub mod features;
pub mod host;
pub mod images;
pub mod layout;
pub mod links;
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
