//! Sends a signal to a container.
//!
//! `Shims` is the container runtime. It runs each container under a *shim*, a supervising process.

use super::{Shims, background};
use crate::container::external::ExternalRuntime;
use crate::runtime::RuntimeError;
use crate::state::{ContainerState, Process, Started};

impl Shims {
    pub(super) async fn signal_container(&self, id: &str, signal: i32) -> Result<(), RuntimeError> {
        match self.read_state(id)? {
            ContainerState::Running(Started {
                pid, start_time, ..
            }) => {
                if signal != libc::SIGKILL && self.signal_through_runtime(id, signal).await {
                    return Ok(());
                }
                let sent = Process { pid, start_time }.signal(signal).map(drop);
                sent.map_err(RuntimeError::io(format!("signalling container {id}")))
            }
            ContainerState::Creating => Err(RuntimeError::NotRunning(id.to_owned())),
            ContainerState::Exited(_) | ContainerState::Interrupted(_) => Ok(()),
            // The shim was killed, so kill whatever is left in the container's cgroup.
            ContainerState::Lost => {
                if let Ok(shim_inputs) = self.shim_inputs(id) {
                    self.hierarchy.kill(&shim_inputs.group);
                }
                Ok(())
            }
        }
    }

    /// Sends the signal through the pod's external OCI runtime, if there is one, and returns
    /// whether that worked. Under a runtime such as runsc, the PID that the node knows is that of
    /// gVisor's sandbox process, not of the container's command.
    async fn signal_through_runtime(&self, id: &str, signal: i32) -> bool {
        let Some(shim_inputs) = self
            .shim_inputs(id)
            .ok()
            .filter(|inputs| inputs.sandbox.spec.runtime.is_some())
        else {
            return false;
        };
        let dir = self.paths.container(id);
        let kill = move || {
            Ok(ExternalRuntime::of(&shim_inputs.sandbox, &dir).map(|runtime| runtime.kill(signal)))
        };
        matches!(background::on_own_thread(kill).await, Ok(Some(Ok(()))))
    }
}
