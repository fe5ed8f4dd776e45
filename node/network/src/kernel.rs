//! Access to the kernel's network stack: links, namespaces, sockets, settings and the host's firewall.

pub mod firewall;
pub mod links;
pub mod listeners;
pub mod monitor;
pub mod netns;
pub mod raw;
pub mod spawn;
pub mod sysctl;
pub mod tuning;
