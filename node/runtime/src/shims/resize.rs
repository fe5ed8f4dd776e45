//! Changes the cgroup limits of running containers and pod sandboxes. Lowering a memory limit
//! blocks while the kernel reclaims pages, so each resize runs on its own thread. [`Shims`] is the
//! container runtime.

use super::{Shims, background};
use crate::runtime::RuntimeError;
use crate::sandbox;
use crate::spec::Resources;

/// Replaces absent limits with -1 (unlimited), so that an earlier limit is removed.
fn with_explicit_limits(resources: &Resources) -> Resources {
    Resources {
        cpu_quota: resources.cpu_quota.or(Some(-1)),
        memory_limit: resources.memory_limit.or(Some(-1)),
        ..resources.clone()
    }
}

impl Shims {
    pub(super) async fn resize_container(
        &self,
        id: &str,
        resources: Resources,
    ) -> Result<(), RuntimeError> {
        let (hierarchy, group) = (self.hierarchy.clone(), self.shim_inputs(id)?.group);
        let resize = move || {
            let limit_swap = |limit| {
                if let Err(error) = hierarchy.confine_memory(&group, limit) {
                    tracing::warn!(%error, "cannot change a container's swap limit");
                }
            };
            // In cgroup v1, the memory limit may not exceed the combined limit on memory and swap.
            // So lift the combined limit first, and set it again afterwards.
            limit_swap(Some(-1));
            let result = hierarchy.limit(&group, &with_explicit_limits(&resources));
            limit_swap(resources.memory_limit);
            result
        };
        (background::on_own_thread(resize).await)
            .map_err(RuntimeError::io(format!("resizing container {id}")))
    }

    pub(super) async fn resize_sandbox(
        &self,
        uid: &str,
        resources: Resources,
    ) -> Result<(), RuntimeError> {
        // Restarting a dead pause process also rewrites the sandbox's file, so take the lock that
        // such a restart holds.
        let _guard = self.pause_restart.lock().await;
        let (dir, mut sandbox) = (self.sandbox_directory(uid)?, self.sandbox(uid)?);
        let (hierarchy, pids) = (self.hierarchy.clone(), sandbox.spec.resources.pids);
        let resize = move || {
            hierarchy.limit(&sandbox.cgroup, &with_explicit_limits(&resources))?;
            sandbox.spec.resources = Resources { pids, ..resources };
            sandbox::save(&dir, &sandbox)
        };
        (background::on_own_thread(resize).await)
            .map_err(RuntimeError::io(format!("resizing pod {uid}")))?;
        self.update_qos_weights().await;
        Ok(())
    }
}
