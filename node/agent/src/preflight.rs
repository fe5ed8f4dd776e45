//! Start-up checks of the agent that change nothing, so that they can also run while an agent is running.

use std::path::Path;

use caravel_node_state::machine::{LocalMachine, MachineInfo, pid_capacity};

use crate::config::allocatable::{ReservationError, SystemReserved};
use crate::config::eviction::EvictionPolicy;

pub use caravel_node_plugins::check_records;

/// Checks the `system-reserved` setting against this machine.
///
/// # Errors
/// The reservation leaves nothing of a resource for pods.
pub fn check_reservation(
    reserved: &SystemReserved,
    eviction: &EvictionPolicy,
    kubelet_dir: &Path,
) -> Result<(), ReservationError> {
    let existing = kubelet_dir.ancestors().find(|path| path.exists());
    reserved.check(
        &LocalMachine.read(existing.unwrap_or(kubelet_dir)),
        eviction,
    )
}

/// Adds memory for a server that runs on this machine, unless `reserved` already has memory.
pub fn with_server(reserved: SystemReserved) -> SystemReserved {
    let for_server = reserved.for_server(&LocalMachine.read(Path::new("/")));
    reserved.plus(SystemReserved::new(for_server.as_slice()))
}

/// The default of `pod-max-pids`: a quarter of the processes and threads that the kernel allows.
pub fn default_pod_max_pids() -> Option<i64> {
    pid_capacity().map(|capacity| capacity / 4)
}
