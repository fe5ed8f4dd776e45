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
    pub recorder: Arc<Recorder>,
}

impl LoadWatcher {
    pub async fn run(self) {
        let Recorder {
            ingress,
            reports,
            rises,
            ..
        } = &*self.recorder;
        let record = |traffic| caravel_host::blocking(|| self.recorder.record_traffic(traffic));
        tokio::select! {
            () = cpu::watch(&self.pods, &*self.runtime, &*self.machine, reports) => {}
            () = rises.forward_reports(ingress, reports) => {}
            () = rises.measure(ingress, reports, record) => {}
        }
    }
}
