//! Reads the `Snapshot` from which CRI calls are answered: the runtime's sandboxes and containers,
//! with their pods and images.
//!
//! The data comes from the runtime, so that `crictl` works without an API server.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use caravel_cri::{Container, Sandbox, Snapshot, sandbox_id};
use caravel_images::ImageStore;
use caravel_node_state::pods::Pods;
use caravel_runtime::{Runtime, RuntimeError};
use k8s_openapi::api::core::v1::{self, Pod};
use tokio::sync::Semaphore;
use tonic::Status;

use crate::container::label;
use crate::container::qos;
use crate::pod::plan::order;

const ID_DIGITS: usize = 64;

type Labels = BTreeMap<String, String>;

pub(super) fn status(error: RuntimeError) -> Status {
    let message = error.to_string();
    match error {
        RuntimeError::NoContainer(_) | RuntimeError::NoSandbox(_) => Status::not_found(message),
        RuntimeError::NotRunning(_) => Status::failed_precondition(message),
        RuntimeError::Timeout(_) => Status::deadline_exceeded(message),
        _ => Status::unknown(message),
    }
}

pub(super) fn is_whole_id(id: &str) -> bool {
    id.len() == ID_DIGITS && id.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Reads snapshots. Its methods do blocking I/O, although they are async.
#[derive(Clone)]
pub(super) struct Inventory {
    pub runtime: Arc<dyn Runtime>,
    pub images: ImageStore,
    /// The node's pods, with their Pod objects and IP addresses.
    pub pods: Pods,
    pub pod_logs: PathBuf,
    /// Limits the number of calls that read concurrently.
    pub readers: Arc<Semaphore>,
}

impl Inventory {
    pub(super) async fn all(&self) -> Result<Snapshot, Status> {
        let _permit = self.readers.acquire().await;
        let containers = self.runtime.list().await.map_err(status)?;
        let sandboxes = self.runtime.sandboxes().await.map_err(status)?;
        Ok(self.assemble(sandboxes, containers))
    }

    /// Reads the containers among `ids` that exist, their sandboxes, and the sandbox of the pod with the UID `pod`.
    pub(super) async fn only(&self, pod: Option<&str>, ids: &[String]) -> Result<Snapshot, Status> {
        let _permit = self.readers.acquire().await;
        let mut containers = Vec::new();
        for id in ids {
            containers.extend(self.runtime.container(id).await.map_err(status)?);
        }
        let pods_of_containers = containers
            .iter()
            .map(|container| container.spec.pod_uid.as_str());
        let pods: BTreeSet<&str> = pods_of_containers.chain(pod).collect();
        let mut sandboxes = Vec::new();
        for uid in pods {
            sandboxes.extend(self.runtime.sandbox_of(uid).await.map_err(status)?);
        }
        Ok(self.assemble(sandboxes, containers))
    }

    /// Reads a snapshot in which the sandbox with this ID or ID prefix can be looked up. The
    /// snapshot may lack the sandbox's containers.
    pub(super) async fn for_sandbox(&self, prefix: &str) -> Result<Snapshot, Status> {
        // A full ID of a known pod's sandbox needs only one read. Otherwise, everything is read.
        let mut pods = self.pods.list().into_iter();
        if let Some(view) = pods.find(|view| sandbox_id(&view.uid) == prefix) {
            let snapshot = self.only(Some(view.uid.as_str()), &[]).await?;
            if !snapshot.sandboxes.is_empty() {
                return Ok(snapshot);
            }
        }
        self.all().await
    }

    /// Reads a snapshot in which the container with this ID or ID prefix can be looked up.
    /// Monitoring agents inspect every container by its full ID, so for a full ID, only that
    /// container is read.
    pub(super) async fn for_container(&self, prefix: &str) -> Result<Snapshot, Status> {
        if is_whole_id(prefix) {
            self.only(None, &[prefix.to_owned()]).await
        } else {
            self.all().await
        }
    }

    /// Joins the runtime's records with the node's pods and images. The sandboxes come first, so
    /// that each container can refer to its sandbox.
    fn assemble(
        &self,
        runtime_sandboxes: Vec<caravel_runtime::Sandbox>,
        runtime_containers: Vec<caravel_runtime::Container>,
    ) -> Snapshot {
        let mut sandboxes = BTreeMap::new();
        for runtime in runtime_sandboxes {
            let described = Sandbox {
                created_at: runtime.created_at,
                runtime: Some(runtime.clone()),
                ..self.sandbox(&runtime.spec.pod_uid, &runtime.spec.labels)
            };
            sandboxes.insert(runtime.spec.pod_uid, Arc::new(described));
        }
        let mut image_ids = BTreeMap::new();
        let mut containers = Vec::new();
        for caravel_runtime::Container {
            mut spec, state, ..
        } in runtime_containers
        {
            // A container from before a reboot has no sandbox any more, so one is made up from its
            // labels.
            let sandbox_from_labels = || {
                let mut sandbox = self.sandbox(&spec.pod_uid, &spec.labels);
                if let caravel_runtime::ContainerState::Exited(exit)
                | caravel_runtime::ContainerState::Interrupted(exit) = &state
                {
                    sandbox.created_at = exit.started_at;
                }
                Arc::new(sandbox)
            };
            let sandbox = sandboxes.entry(spec.pod_uid.clone());
            let sandbox = sandbox.or_insert_with(sandbox_from_labels).clone();
            // The node stored these values as labels when it created the container.
            let label_value = |key: &str| spec.labels.get(key).cloned().unwrap_or_default();
            let name = label_value(label::CONTAINER);
            let attempt = label_value(label::RESTART_COUNT).parse().unwrap_or(0);
            let image_ref = label_value(label::IMAGE_ID);
            // Each image is looked up once. If it is not found, its reference serves as its ID.
            let image_id = image_ids.entry(image_ref.clone()).or_insert_with(|| {
                let image = self.images.get(&image_ref).ok().flatten();
                image.map_or_else(|| image_ref.clone(), |image| image.id)
            });
            // These are the image's name as the pod's spec has it, and its normalized form.
            let image_asked = label_value(label::REQUESTED_IMAGE);
            let image_name = label_value(label::IMAGE);
            let pod = sandbox.pod.as_deref();
            let declared = pod.and_then(|pod| declaration(pod, &name));
            if let Some(resized) = pod.and_then(|pod| resized(pod, &spec.id)) {
                spec.resources.cpu_shares = resized.cpu_shares;
                spec.resources.cpu_quota = resized.cpu_quota;
                spec.resources.memory_limit = resized.memory_limit;
            }
            containers.push(Container {
                log: self
                    .log_directory(&sandbox)
                    .join(format!("{name}/{attempt}.log")),
                image_id: image_id.clone(),
                sandbox,
                name,
                attempt,
                spec,
                state,
                declared,
                image_asked,
                image_name,
                image_ref,
            });
        }
        Snapshot {
            sandboxes: sandboxes.into_values().collect(),
            containers,
        }
    }

    /// Describes the sandbox of the pod `uid`, without the fields that come from the runtime's
    /// record of the sandbox.
    fn sandbox(&self, uid: &str, labels: &Labels) -> Sandbox {
        let view = self.pods.by_uid(uid);
        let ips = view.iter().flat_map(|view| [view.ip, view.second_ip]);
        Sandbox {
            id: sandbox_id(uid),
            uid: uid.to_owned(),
            namespace: labels.get(label::NAMESPACE).cloned().unwrap_or_default(),
            name: labels.get(label::POD).cloned().unwrap_or_default(),
            ips: ips.flatten().collect(),
            pod: view.map(|view| view.pod.clone()),
            ..Sandbox::default()
        }
    }

    pub(super) fn log_directory(&self, sandbox: &Sandbox) -> PathBuf {
        let name = caravel_logs::log_directory(&sandbox.namespace, &sandbox.name, &sandbox.uid);
        self.pod_logs.join(name)
    }
}

/// Returns the container `name` from the pod's spec.
fn declaration(pod: &Pod, name: &str) -> Option<v1::Container> {
    let spec = pod.spec.as_ref()?;
    let found = caravel_pod::spec::containers(spec).find(|container| container.name == name);
    (found.cloned()).or_else(|| order::ephemeral(spec).find(|container| container.name == name))
}

/// Returns a container's current limits from the pod's status, because the runtime records only the
/// limits from before any in-place resize.
fn resized(pod: &Pod, id: &str) -> Option<caravel_runtime::Resources> {
    let status = pod.status.as_ref()?;
    let lists = [&status.container_statuses, &status.init_container_statuses];
    let has_id = |status: &&v1::ContainerStatus| {
        (status.container_id.as_ref()).is_some_and(|url| url.ends_with(id))
    };
    let container_status = lists.into_iter().flatten().flatten().find(has_id)?;
    // Fill in the pod-level limits where the container has none, and convert to cgroup values.
    let container = v1::Container {
        resources: qos::inherited(
            Some(container_status.resources.as_ref()?),
            status.resources.as_ref(),
        ),
        ..v1::Container::default()
    };
    Some(qos::container(&container))
}
