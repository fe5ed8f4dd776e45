//! Every container process that has run in the cluster. Invariants compare this with what the API says.

use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Debug, Default)]
pub struct Process {
    pub node: u64,
    pub pod_uid: String,
    /// The pod's name and address, as the process reads them from its environment.
    pub pod: String,
    pub address: String,
    /// Its command, which no other container of the pod has.
    pub program: String,
    pub ready_at: Duration,
    /// It fails its probes, and does no more work.
    pub is_hung: bool,
    pub is_stopping: bool,
    /// Its `postStart` hook has run to the end.
    pub is_warm: bool,
    /// It has finished its work, and was not merely stopped.
    pub is_done: bool,
    pub cpu: Duration,
    pub cpu_counted_at: Duration,
}

#[derive(Default)]
pub struct Processes {
    /// The key is the container's ID.
    pub running: BTreeMap<String, Process>,
    /// The key is the pod's UID.
    exited: BTreeMap<String, Vec<Process>>,
}

impl Processes {
    pub fn exit(&mut self, id: &str) {
        if let Some(process) = self.running.remove(id) {
            self.exited
                .entry(process.pod_uid.clone())
                .or_default()
                .push(process);
        }
    }

    pub fn power_off(&mut self, node: u64) {
        let on_node = self
            .running
            .iter()
            .filter(|(_, process)| process.node == node);
        for id in Vec::from_iter(on_node.map(|(id, _)| id.clone())) {
            self.exit(&id);
        }
    }

    pub fn running_in(&self, pod_uid: &str) -> impl Iterator<Item = &Process> {
        self.running
            .values()
            .filter(move |process| process.pod_uid == pod_uid)
    }

    /// The runs of one of a pod's containers, oldest first.
    pub fn runs(&self, pod_uid: &str, program: &str) -> impl Iterator<Item = &Process> {
        let exited = self.exited.get(pod_uid).into_iter().flatten();
        exited
            .chain(self.running_in(pod_uid))
            .filter(move |process| process.program == program)
    }
}
