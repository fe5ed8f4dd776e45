//! Configures the cgroups of the QoS classes, which are the parents of the pods' cgroups. `Shims`
//! is the built-in container runtime, and its `hierarchy` is the machine's cgroup tree.
//!
//! Upstream: pkg/kubelet/cm/qos_container_manager_linux.go.

use super::Shims;
use crate::host::cgroup::qos_group;
use crate::runtime::{Runtime, RuntimeError};
use crate::spec::{Qos, Resources};

impl Shims {
    /// Limits all pods together to the node's allocatable resources. The Guaranteed class's cgroup,
    /// `kubepods`, is the parent of all pods.
    pub fn limit_all_pods(&self, allocatable: &Resources) -> std::io::Result<()> {
        self.hierarchy.limit(
            &qos_group(&self.config.cgroup_parent, Qos::Guaranteed),
            allocatable,
        )
    }

    /// Sets the limit on processes of every existing pod, or lifts it. One pod's failure does not
    /// affect the others.
    pub async fn limit_pids_of_each_pod(&self, most: Option<i64>) -> Result<(), RuntimeError> {
        let limit = Resources {
            pids: Some(most.unwrap_or(0)),
            ..Resources::default()
        };
        let mut result = Ok(());
        for pod in self.sandboxes().await? {
            result = result.and(self.hierarchy.limit(&pod.cgroup, &limit));
        }
        result.map_err(RuntimeError::io("limit a pod's processes"))
    }

    /// Sets the CPU weight of the classes. Burstable gets the sum of its pods' requests, and BestEffort gets the minimum.
    pub(super) async fn update_qos_weights(&self) {
        let Ok(pods) = self.sandboxes().await else {
            return;
        };
        let burstable = pods
            .iter()
            .filter(|pod| pod.spec.qos == Qos::Burstable)
            .filter_map(|pod| pod.spec.resources.cpu_shares)
            .sum();
        for (class, shares) in [(Qos::Burstable, burstable), (Qos::BestEffort, 0)] {
            let weight = Resources {
                cpu_shares: Some(shares),
                ..Resources::default()
            };
            if let Err(error) = self
                .hierarchy
                .limit(&qos_group(&self.config.cgroup_parent, class), &weight)
            {
                tracing::warn!(?class, %error, "CPU weight not set");
            }
        }
    }
}
