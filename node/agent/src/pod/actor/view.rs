//! Publishes an actor's view of its pod to the node's pod table, which serves logs, exec and statistics.
//!
//! A pod's *actor* is the task that runs it, like the kubelet's pod worker. An *attempt* is one run
//! of a container, with its own container ID.

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_node_state::pods::{ContainerView, PodView};

use super::Actor;

impl Actor {
    /// After a restart of the daemon, publishes a running pod before its actor has started. The
    /// rules for host ports are built from the pod table, so the pod's host ports would otherwise
    /// close in the meantime.
    pub fn publish_if_running(&self) {
        if self.observed.ip.is_some() {
            self.publish(false);
            self.executors.network.sync_rules();
        }
    }

    /// Publishes the pod. If `will_start` is true, the pod counts as running, because a shutdown
    /// must also wait for a container that is about to start.
    pub(super) fn publish(&self, will_start: bool) {
        let mut pod = (*self.pod).clone();
        pod.status.clone_from(&self.last_status);
        let log = |name: &str, restart_count: u32| {
            self.node.paths.log_path(&self.pod, name, restart_count)
        };
        let mut containers = BTreeMap::new();
        for (name, attempts) in &self.observed.attempts {
            if let Some(attempt) = attempts.last() {
                let view = ContainerView {
                    // `cleaned` means that the pod's containers, network and volumes were released.
                    id: (!self.observed.cleaned).then(|| attempt.id.clone()),
                    running: attempt.running(),
                    log: Some(log(name, attempt.restart_count)),
                    previous_log: attempt
                        .restart_count
                        .checked_sub(1)
                        .map(|restart_count| log(name, restart_count)),
                };
                containers.insert(name.clone(), view);
            }
        }
        // Containers that terminated before this daemon started appear only in the status, but their logs may still exist.
        let statuses = self.last_status.iter().flat_map(|status| {
            status
                .container_statuses
                .iter()
                .flatten()
                .chain(status.init_container_statuses.iter().flatten())
                .chain(status.ephemeral_container_statuses.iter().flatten())
        });
        for known in statuses.filter(|status| status.container_id.is_some()) {
            let restart_count = u32::try_from(known.restart_count).unwrap_or(0);
            containers
                .entry(known.name.clone())
                .or_insert_with(|| ContainerView {
                    id: None,
                    running: false,
                    log: Some(log(&known.name, restart_count)),
                    previous_log: restart_count
                        .checked_sub(1)
                        .map(|restart_count| log(&known.name, restart_count)),
                });
        }
        let before = self.node.pods.by_uid(self.uid());
        let relabelled = before.is_none_or(|view| view.pod.metadata.labels != pod.metadata.labels);
        self.node.pods.put(PodView {
            uid: self.uid().to_owned(),
            pod: Arc::new(pod),
            netns: self.netns.clone(),
            ip: self.observed.ip,
            second_ip: self.observed.second_ip,
            containers,
            volumes: self.volumes.clone(),
            runs: will_start || self.observed.may_be_running(),
            // The API server has the pod's current status, or the Pod object no longer exists.
            reported: self.observed.is_status_written || self.observed.is_object_deleted,
            cleaned: self.observed.cleaned,
        });
        if relabelled {
            self.executors.network.sync_policies();
        }
    }
}
