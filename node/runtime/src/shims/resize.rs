//! Changes the limits of cgroups that have processes. Lowering a memory limit blocks while the kernel reclaims pages.

use super::{Shims, background};
use crate::runtime::RuntimeError;
use crate::sandbox;
use crate::spec::Resources;

/// Replaces absent limits with -1 (unlimited), so that an earlier limit is removed.
fn explicit(resources: &Resources) -> Resources {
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
        let (hierarchy, group) = (self.hierarchy.clone(), self.order(id)?.group);
        let resize = move || {
            let confine = |limit| {
                if let Err(error) = hierarchy.confine_memory(&group, limit) {
                    tracing::warn!(%error, "cannot change a container's swap limit");
                }
            };
            // In version 1 the memory limit may not exceed that of memory and swap together.
            confine(Some(-1));
            let result = hierarchy.limit(&group, &explicit(&resources));
            confine(resources.memory_limit);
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
        // `revive` writes the same file.
        let _one = self.reviving.lock().await;
        let (dir, mut sandbox) = (self.sandbox_directory(uid)?, self.sandbox(uid)?);
        let (hierarchy, pids) = (self.hierarchy.clone(), sandbox.spec.resources.pids);
        let resize = move || {
            hierarchy.limit(&sandbox.cgroup, &explicit(&resources))?;
            sandbox.spec.resources = Resources { pids, ..resources };
            sandbox::save(&dir, &sandbox)
        };
        (background::on_own_thread(resize).await)
            .map_err(RuntimeError::io(format!("resizing pod {uid}")))?;
        self.weigh_classes().await;
        Ok(())
    }
}
