//! Watches CPU usage and Ingress traffic for sharp rises, so that the autoscaler need not wait for
//! the next scrape (ADR 62).

use std::sync::Arc;

use caravel_node_state::machine::MachineInfo;
use caravel_node_state::pods::Pods;
use caravel_runtime::Runtime;

use super::cpu;
use super::recorder::Recorder;

#[derive(Clone)]
pub(crate) struct LoadWatcher {
    pub pods: Pods,
    pub runtime: Arc<dyn Runtime>,
    pub machine: Arc<dyn MachineInfo>,
    /// Holds the node's metric samples.
    pub recorder: Arc<Recorder>,
}

impl LoadWatcher {
    /// Never returns.
    pub async fn run(self) {
        // `ingress` is the client of this node's Ingress proxy, and `reports` buffers the changes
        // in load until the leader collects them. `rises` tracks the Services whose traffic has
        // risen sharply.
        let Recorder {
            ingress,
            reports,
            rises,
            ..
        } = &*self.recorder;
        let record = |traffic| caravel_host::blocking(|| self.recorder.record_traffic(traffic));
        tokio::select! {
            // Samples the CPU usage of the pods that the leader has selected.
            () = cpu::watch(&self.pods, &*self.runtime, &*self.machine, reports) => {}
            // Forwards the proxy's reports, and queues the Services whose traffic has risen.
            () = rises.forward_reports(ingress, reports) => {}
            // Samples the traffic of the queued Services.
            () = rises.measure(ingress, reports, record) => {}
        }
    }
}
