//! Start-up checks of the agent that change nothing, so that they can also run while an agent is running.

use std::path::Path;

use caravel_node_state::machine::{LocalMachine, MachineInfo};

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
