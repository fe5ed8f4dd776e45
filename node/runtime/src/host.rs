//! Linux facilities of the host: processes, descriptors, mounts and sockets.

pub(crate) mod allocator;
pub mod cgroup;
pub(crate) mod fds;
pub(crate) mod inherited;
pub(crate) mod inside;
pub(crate) mod machine;
pub(crate) mod mount_table;
pub(crate) mod oom_score;
pub(crate) mod process;
pub(crate) mod propagation;
pub(crate) mod socket_path;
