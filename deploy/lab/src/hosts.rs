//! The hosts of a lab. A lab is a test cluster on one machine, and each of its hosts is a set of Linux
//! namespaces and a cgroup in which a daemon runs.

pub mod cgroups;
pub mod daemon;
pub mod enter;
pub mod features;
pub mod host;
pub mod images;
pub mod mounts;
pub mod namespaces;
pub mod process;
