//! Limits the cgroup of all pods to the node's allocatable resources, and updates the limits when
//! the machine's CPUs or memory change.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use caravel_exporter::warnings::Warning;
use caravel_host::blocking;
use caravel_node_state::machine::MachineInfo;
use caravel_runtime::{Resources, Shims};

use super::gate::OpenOnDrop;
use crate::config::allocatable::SystemReserved;
use crate::config::eviction::EvictionPolicy;
use crate::container::qos;

const PERIOD: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(crate) struct PodCgroup {
    pub kubelet_dir: PathBuf,
    pub reserved: SystemReserved,
    pub eviction: EvictionPolicy,
    pub pod_max_pids: Option<i64>,
    pub machine: Arc<dyn MachineInfo>,
    /// The built-in container runtime, which writes the cgroup.
    pub shims: Arc<Shims>,
    /// Becomes true after the first attempt to set the limits, even if it failed. The rest of the
    /// start-up waits for it.
    pub limited: tokio::sync::watch::Sender<bool>,
}

impl PodCgroup {
    pub async fn run(self) -> Infallible {
        // This sets `limited` even if the task panics.
        let _gate = OpenOnDrop(self.limited.clone());
        // The pods that already run may have started under another limit.
        if let Err(error) = self.shims.limit_pids_of_each_pod(self.pod_max_pids).await {
            tracing::warn!(%error, "running pods keep their limit on processes");
        }
        let mut applied = None;
        loop {
            // A warning is shown to the administrator until it is dropped. This one is dropped just
            // before the next check.
            let _warning = blocking(|| self.reconcile(&mut applied));
            self.limited.send_replace(true);
            tokio::time::sleep(PERIOD).await;
        }
    }

    /// Writes the limits if they differ from `applied`. The write fails if the pods already use
    /// more than the new limits. A failure must not keep the node from starting, so it is only a
    /// warning.
    fn reconcile(&self, applied: &mut Option<Resources>) -> Option<Warning> {
        let reserved = &self.reserved;
        let machine = self.machine.read(&self.kubelet_dir);
        let cpu_milli = reserved.allocatable(&machine, &self.eviction).cpu_milli;
        let limits = qos::node(cpu_milli, reserved.memory_limit(&machine));
        // A machine without the pids controller must still get the other limits.
        _ = self.shims.limit_all_pods(&Resources {
            pids: Some(reserved.pid_limit(&machine)),
            ..Resources::default()
        });
        if applied.as_ref() != Some(&limits)
            && let Err(error) = self.shims.limit_all_pods(&limits)
        {
            tracing::warn!(%error, "pods are not limited to the node's allocatable resources");
            return Some(Warning::notice(
                format!("pods are not limited to the node's allocatable resources: {error}"),
                "run `caravel check` on the node, which retries every minute",
            ));
        }
        *applied = Some(limits);
        None
    }
}
