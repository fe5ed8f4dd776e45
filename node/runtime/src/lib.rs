//! The container runtime: pod sandboxes, containers, exec, logs and statistics. Each container has
//! a *shim*: a small process that starts it, holds its streams and records its exit.
//!
//! The daemon uses only the [`Runtime`] trait. Its real implementation, [`Shims`], never calls
//! libcontainer in the daemon's process. Instead it re-executes this binary as `caravel shim`,
//! which forks the shims, or as `caravel exec-helper`. Containers therefore outlive the daemon, and
//! a restarted daemon finds them by scanning the state directory.
//!
//! The entry points of those two commands are [`shim::main`] and [`container::exec_helper::main`].
//! The program must call them before it starts any thread.
//!
//! This crate must not depend on the Pod type: its inputs are plain values.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod container;
mod disk;
mod host;
pub mod runtime;
pub mod spec;
pub mod state;
pub mod trial;

pub use container::exec_helper;
pub use disk::{deadlines, logs};
pub use host::cgroup;
pub use host::fds::watch as async_fd;
pub use host::inherited::reset_umask;
pub use host::inside::read as read_inside;
pub use host::propagation::share as share_mount;
pub use runtime::{ExecOutput, Runtime, RuntimeError, Session, Size};
pub use shims::{Shims, ShimsConfig, try_container};
pub use spec::{
    ContainerSpec, Device, ExecSpec, Hook, LogSpec, Mount, PidMode, Propagation, Qos, Resources,
    SandboxSpec, Seccomp, Security, UserSpec,
};
pub use state::{
    Container, ContainerExit, ContainerState, DiskUsage, Exit, Sandbox, Started, Stats, User,
};

#[cfg(any(test, feature = "test-hooks"))]
pub mod fake;
mod sandbox;
pub mod shim;
mod shims;
