//! Reports in an Event that a pod has run into a limit on processes. The pod itself only sees a
//! failed `fork`.

use std::time::Duration;

use caravel_api::ObjectMetaExt as _;
use caravel_node_state::events::Kind;

use super::{Actor, StepResult, own_exit};

const PERIOD: Duration = Duration::from_secs(10);

impl Actor {
    /// Checks the pod every `PERIOD` until it is cleaned up, and also when a container exits,
    /// because a failed fork often ends a program.
    pub(super) fn monitor_pid_limit(&mut self) {
        let node = self.node.clone();
        self.spawn(move |executors, pod| async move {
            let (runtime, uid) = (executors.containers.runtime(), pod.metadata.uid());
            let (mut exits, mut known) = (runtime.exits(), 0);
            while node.pods.by_uid(uid).is_none_or(|view| !view.cleaned) {
                _ = tokio::time::timeout(PERIOD, own_exit(&mut exits, uid)).await;
                let Ok(stats) = runtime.pod_stats(uid).await else {
                    continue;
                };
                if stats.refused_forks > known {
                    let message = "New processes and threads are refused: the pod has reached \
                        the node's pod-max-pids, or the node has no process IDs left for pods";
                    node.events
                        .pod(&pod, Kind::Warning, "PIDLimitReached", message);
                }
                known = stats.refused_forks;
            }
            StepResult::Finished
        });
    }
}
