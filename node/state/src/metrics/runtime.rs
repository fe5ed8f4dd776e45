//! Wraps a container runtime to count and time its calls, under the names of the matching CRI
//! calls. The wrapper also publishes an event for CRI clients when a sandbox or a container is
//! created or removed.
//!
//! `offload` moves every call off Tokio's worker threads, because the container runtime blocks on
//! its state files and on cgroups.

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use caravel_cri::events::{Feed, Transition};
use caravel_host::offload;
use caravel_runtime::trial::TrialError;
use caravel_runtime::{
    Container, ContainerExit, ContainerSpec, ContainerState, DiskUsage, ExecOutput, ExecSpec,
    Resources, Runtime, RuntimeError, Sandbox, SandboxSpec, Session, Started, Stats, User,
};
use tokio::sync::broadcast;

use super::{METRICS, count, observe};

/// The wrapped runtime, and the channel on which its events are published.
pub struct Measured(pub Arc<dyn Runtime>, pub Feed);

impl Measured {
    fn runtime(&self) -> &dyn Runtime {
        &*self.0
    }

    fn feed(&self) -> &Feed {
        &self.1
    }
}

/// Offloads a call, and records its count, its duration and whether it failed.
async fn measure<T>(
    operation: &str,
    call: impl Future<Output = Result<T, RuntimeError>>,
) -> Result<T, RuntimeError> {
    let began = Instant::now();
    let result = offload(call).await;
    count(&METRICS.operations, &[operation]);
    observe(&METRICS.operation_duration, &[operation], began);
    // A success adds 0, so that the series exists before the first error.
    let errors = METRICS.operation_errors.with_label_values(&[operation]);
    errors.inc_by(u64::from(result.is_err()));
    result
}

/// Times a call that creates, updates or destroys a pod's cgroup.
async fn time_cgroup<T>(operation: &str, call: impl Future<Output = T>) -> T {
    let began = Instant::now();
    let result = call.await;
    observe(&METRICS.cgroup_duration, &[operation], began);
    result
}

#[async_trait]
impl Runtime for Measured {
    async fn create_sandbox(&self, spec: SandboxSpec) -> Result<Sandbox, RuntimeError> {
        let create = time_cgroup("create", self.runtime().create_sandbox(spec));
        let sandbox = measure("run_podsandbox", create).await?;
        let pod = &sandbox.spec.pod_uid;
        self.feed()
            .publish(|| Transition::SandboxCreated { pod: pod.clone() });
        Ok(sandbox)
    }

    async fn remove_sandbox(&self, pod_uid: &str) -> Result<(), RuntimeError> {
        let remove = time_cgroup("destroy", self.runtime().remove_sandbox(pod_uid));
        measure("remove_podsandbox", remove).await?;
        self.feed().publish(|| Transition::SandboxRemoved {
            pod: pod_uid.into(),
        });
        Ok(())
    }

    async fn update_sandbox(
        &self,
        pod_uid: &str,
        resources: Resources,
    ) -> Result<(), RuntimeError> {
        measure(
            "update_podsandbox_resources",
            time_cgroup("update", self.runtime().update_sandbox(pod_uid, resources)),
        )
        .await
    }

    async fn sandboxes(&self) -> Result<Vec<Sandbox>, RuntimeError> {
        measure("list_podsandbox", self.runtime().sandboxes()).await
    }

    async fn start(&self, spec: ContainerSpec) -> Result<Started, RuntimeError> {
        let pod = spec.pod_uid.clone();
        let id = spec.id.clone();
        let started = measure("start_container", self.runtime().start(spec)).await?;
        self.feed().publish(|| Transition::Started {
            pod: pod.clone(),
            id: id.clone(),
        });
        Ok(started)
    }

    async fn state(&self, id: &str) -> Result<ContainerState, RuntimeError> {
        measure("container_status", self.runtime().state(id)).await
    }

    async fn list(&self) -> Result<Vec<Container>, RuntimeError> {
        measure("list_containers", self.runtime().list()).await
    }

    async fn signal(&self, id: &str, signal: i32) -> Result<(), RuntimeError> {
        measure("stop_container", self.runtime().signal(id, signal)).await
    }

    async fn remove(&self, id: &str) -> Result<(), RuntimeError> {
        measure("remove_container", self.runtime().remove(id)).await?;
        self.feed()
            .publish(|| Transition::Removed { id: id.into() });
        Ok(())
    }

    async fn update(&self, id: &str, resources: Resources) -> Result<(), RuntimeError> {
        measure("update_container", self.runtime().update(id, resources)).await
    }

    async fn exec(&self, id: &str, spec: ExecSpec) -> Result<Session, RuntimeError> {
        measure("exec", self.runtime().exec(id, spec)).await
    }

    async fn exec_sync(
        &self,
        id: &str,
        args: Vec<String>,
        timeout: Duration,
        limit: usize,
    ) -> Result<ExecOutput, RuntimeError> {
        measure(
            "exec_sync",
            self.runtime().exec_sync(id, args, timeout, limit),
        )
        .await
    }

    async fn attach(&self, id: &str, stdin: bool) -> Result<Session, RuntimeError> {
        measure("attach", self.runtime().attach(id, stdin)).await
    }

    async fn prune(&self) -> Result<(), RuntimeError> {
        offload(self.runtime().prune()).await
    }

    async fn trial(&self, root_only: bool) -> Result<(), TrialError> {
        offload(self.runtime().trial(root_only)).await
    }

    async fn user(&self, id: &str) -> Option<User> {
        offload(self.runtime().user(id)).await
    }

    async fn sandbox_of(&self, pod_uid: &str) -> Result<Option<Sandbox>, RuntimeError> {
        offload(self.runtime().sandbox_of(pod_uid)).await
    }

    async fn container(&self, id: &str) -> Result<Option<Container>, RuntimeError> {
        offload(self.runtime().container(id)).await
    }

    async fn bundle(&self, id: &str) -> Option<Vec<u8>> {
        offload(self.runtime().bundle(id)).await
    }

    async fn stats(&self, id: &str) -> Result<Stats, RuntimeError> {
        offload(self.runtime().stats(id)).await
    }

    async fn written(&self, id: &str) -> Result<DiskUsage, RuntimeError> {
        offload(self.runtime().written(id)).await
    }

    async fn pod_stats(&self, pod_uid: &str) -> Result<Stats, RuntimeError> {
        offload(self.runtime().pod_stats(pod_uid)).await
    }

    fn exits(&self) -> broadcast::Receiver<ContainerExit> {
        self.runtime().exits()
    }
}
