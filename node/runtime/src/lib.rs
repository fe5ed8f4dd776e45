//! Runs containers: pod sandboxes, one shim process per container, exec, logs, statistics.
//!
//! The daemon speaks to the [`Runtime`] trait only. The real one, [`Shims`], never touches
//! libcontainer itself: it re-executes this same binary as `caravel shim` and
//! `caravel exec-helper`, whose entry points are [`shim::main`] and [`exec_helper::main`] and which the
//! program must dispatch before it starts any thread. Containers therefore outlive the daemon, and a
//! restarted daemon finds them by scanning the state directory.
//!
//! What it must never do: know what a Pod is. Everything arrives as plain values.

pub mod runtime;
pub mod spec;
pub mod state;
pub mod trial;

pub use fds::watch as async_fd;
pub use inherited::reset_umask;
pub use inside::read as read_inside;
pub use propagation::share as share_mount;
pub use runtime::{ExecOutput, Runtime, RuntimeError, Session, Size};
pub use shims::{Shims, ShimsConfig, try_container};
pub use spec::{
    ContainerSpec, Device, ExecSpec, Hook, LogSpec, Mount, PidMode, Propagation, Qos, Resources,
    SandboxSpec, Seccomp, Security, UserSpec,
};
pub use state::{
    Container, ContainerExit, ContainerState, Exit, Sandbox, Started, Stats, User, Written,
};

mod capabilities;
pub mod cgroup;
mod confinement;
mod devices;
mod diagnosis;
pub mod exec_helper;
mod executor;
mod external;
pub mod fake;
mod fds;
mod inherited;
mod inside;
pub mod logs;
mod machine;
mod mount_table;
mod oci;
mod oom_score;
mod paths;
mod process;
mod propagation;
mod protocol;
mod record;
mod removal;
mod sandbox;
mod seccomp;
pub mod shim;
mod shims;
mod socket_path;
mod user;
