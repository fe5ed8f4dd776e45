//! A record of every container process that has run in the simulated cluster. The invariants
//! compare it with what the API reports.

use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Debug, Default)]
pub struct Process {
    pub node: u64,
    pub pod_uid: String,
    /// The pod's name, as the process reads it from its environment.
    pub pod: String,
    /// The pod's IP address, also from the environment.
    pub address: String,
    /// The container's command, which is unique within the pod.
    pub program: String,
    /// The time from which it passes its probes.
    pub ready_at: Duration,
    /// Whether it hangs, and so fails its probes and does no more work.
    pub is_hung: bool,
    /// Whether it has received a signal to terminate.
    pub is_stopping: bool,
    pub has_run_post_start: bool,
    /// Whether it has finished its work, and was not merely stopped.
    pub has_finished_work: bool,
    /// The CPU time that it had used at `cpu_counted_at`.
    pub cpu: Duration,
    pub cpu_counted_at: Duration,
}

#[derive(Default)]
pub struct Processes {
    /// The running processes, by container ID.
    pub running: BTreeMap<String, Process>,
    /// The processes that have exited, by pod UID.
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

    /// All processes that one container of a pod has had, oldest first.
    pub fn runs(&self, pod_uid: &str, program: &str) -> impl Iterator<Item = &Process> {
        let exited = self.exited.get(pod_uid).into_iter().flatten();
        exited
            .chain(self.running_in(pod_uid))
            .filter(move |process| process.program == program)
    }
}
