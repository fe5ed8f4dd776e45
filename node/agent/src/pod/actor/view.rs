//! Publishes a pod to the node's pod table, which serves logs, exec and statistics. The pod is
//! published by its `Actor`, the task that runs it, like the kubelet's pod worker.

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
            let will_start = false;
            self.publish(will_start);
            self.executors.network.sync_rules();
        }
    }

    /// Publishes the pod. If `will_start` is true, the pod counts as running, because a shutdown
    /// must also wait for a container that is about to start.
    pub(super) fn publish(&self, will_start: bool) {
        let mut pod = (*self.pod).clone();
        pod.status.clone_from(&self.last_status);
        let containers = self.container_views();
        let previous = self.node.pods.by_uid(self.uid());
        let have_labels_changed =
            previous.is_none_or(|previous| previous.pod.metadata.labels != pod.metadata.labels);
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
        // NetworkPolicies select pods by their labels.
        if have_labels_changed {
            self.executors.network.sync_policies();
        }
    }

    /// Describes the latest run of each container, by the container's name.
    fn container_views(&self) -> BTreeMap<String, ContainerView> {
        let mut views = BTreeMap::new();
        // An attempt is one run of a container, with its own container ID.
        for (name, attempts) in &self.observed.attempts {
            let Some(latest) = attempts.last() else {
                continue;
            };
            let are_containers_removed = self.observed.cleaned;
            let view = ContainerView {
                id: (!are_containers_removed).then(|| latest.id.clone()),
                running: latest.may_be_running(),
                ..self.logs_only_view(name, latest.restart_count)
            };
            views.insert(name.clone(), view);
        }
        // A container that terminated before this daemon started appears only in the pod's status,
        // but its logs may still exist.
        let Some(pod_status) = &self.last_status else {
            return views;
        };
        let regular = pod_status.container_statuses.iter().flatten();
        let init = pod_status.init_container_statuses.iter().flatten();
        let ephemeral = pod_status.ephemeral_container_statuses.iter().flatten();
        for status in regular.chain(init).chain(ephemeral) {
            let has_run = status.container_id.is_some();
            if has_run {
                let restart_count = u32::try_from(status.restart_count).unwrap_or(0);
                views
                    .entry(status.name.clone())
                    .or_insert_with(|| self.logs_only_view(&status.name, restart_count));
            }
        }
        views
    }

    /// The view of a container of which only the logs are left.
    fn logs_only_view(&self, name: &str, restart_count: u32) -> ContainerView {
        let log_of_run = |run: u32| self.node.paths.log_path(&self.pod, name, run);
        ContainerView {
            id: None,
            running: false,
            log: Some(log_of_run(restart_count)),
            previous_log: restart_count.checked_sub(1).map(log_of_run),
        }
    }
}
