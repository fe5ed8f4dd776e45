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
        // `reports` buffers the changes in load until the control plane's leader collects them.
        let Recorder {
            ingress_proxy,
            reports,
            traffic_rises,
            ..
        } = &*self.recorder;
        let record = |traffic| caravel_host::blocking(|| self.recorder.record_traffic(traffic));
        tokio::select! {
            // Samples the CPU usage of the pods that the leader has selected.
            () = cpu::watch(&self.pods, &*self.runtime, &*self.machine, reports) => {}
            // Forwards the proxy's reports, and queues the Services whose traffic has risen.
            () = traffic_rises.forward_reports(ingress_proxy, reports) => {}
            // Samples the traffic of the queued Services.
            () = traffic_rises.measure(ingress_proxy, reports, record) => {}
        }
    }
}
