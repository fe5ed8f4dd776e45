//! Starts a pod's containers in the runtime, and emits the same Events as the kubelet.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use caravel_api::ObjectMetaExt;
use caravel_node_state::events::{Events, Kind};
use caravel_runtime::{ContainerState, Runtime, RuntimeError, Started};
use tokio::sync::Notify;

use super::container_spec::{SpecBuilder, Start};
use crate::container::label;
use crate::container::spec::SpecError;
use crate::pod::checkpoint::Checkpoint;
use crate::pod::paths::PodPaths;
use crate::pod::unwind;

pub(crate) enum StartError {
    /// No container was created. Its status is Waiting, with this error as the reason, and the
    /// start is retried.
    Spec(SpecError),
    /// The container was created but could not run. This counts as a run that exited, so the
    /// restart policy applies.
    Run {
        message: String,
        image: String,
        image_id: String,
    },
}

pub(crate) struct Running {
    pub started: Started,
    pub image: String,
    pub image_id: String,
    pub stop_signal: String,
}

#[derive(Clone)]
pub(crate) struct Containers {
    paths: PodPaths,
    runtime: Arc<dyn Runtime>,
    specs: SpecBuilder,
    /// Notified when a start fails, which makes the node check whether its runtime can start any
    /// container at all.
    start_failed: Arc<Notify>,
    events: Events,
}

impl Containers {
    pub fn new(
        paths: PodPaths,
        runtime: Arc<dyn Runtime>,
        specs: SpecBuilder,
        start_failed: Arc<Notify>,
        events: Events,
    ) -> Self {
        Self {
            paths,
            runtime,
            specs,
            start_failed,
            events,
        }
    }

    pub fn runtime(&self) -> &Arc<dyn Runtime> {
        &self.runtime
    }

    pub async fn start(&self, request: &Start) -> Result<Running, StartError> {
        if let Some(result) = unwind::none_on_panic(self.build_and_start(request)).await {
            return result;
        }
        // The start panicked, perhaps after the container was created. The retry will use a new ID,
        // so nothing else would ever remove this container.
        if let Err(error) = unwind::catch_panic(self.runtime.remove(&request.id)).await {
            tracing::warn!(container = request.id, %error, "container not removed after a panic");
        }
        Err(StartError::Spec(SpecError::create(unwind::PANICKED)))
    }

    async fn build_and_start(&self, request: &Start) -> Result<Running, StartError> {
        let spec = caravel_host::offload(self.specs.build(request))
            .await
            .map_err(StartError::Spec)?;
        let label_value = |name: &str| spec.labels.get(name).cloned().unwrap_or_default();
        let (image, image_id) = (label_value(label::IMAGE), label_value(label::IMAGE_ID));
        let name = &request.container.name;
        let stop_signal = label_value(label::STOP_SIGNAL);
        let log_path = spec.log.path.clone();
        // If the container has a postStart hook, record on disk that the hook is pending, so that a
        // restarted daemon still runs the hook.
        let has_hook = crate::pod::plan::order::post_start(&request.container).is_some();
        let checkpoint = has_hook
            .then(|| Checkpoint::new(&self.paths.directory(&request.pod), name, &request.id));
        if let Some(checkpoint) = &checkpoint {
            caravel_host::blocking(|| checkpoint.begin_hook());
        }
        let result = self.runtime.start(spec).await;
        if result.is_err()
            && let Some(checkpoint) = checkpoint
        {
            caravel_host::blocking(|| checkpoint.remove());
        }
        // `RuntimeError::Start` means that the container was created, but its process did not
        // start.
        if matches!(result, Ok(_) | Err(RuntimeError::Start { .. })) {
            let message = format!("Created container: {name}");
            (self.events).container(&request.pod, name, Kind::Normal, "Created", message);
        }
        match result {
            Ok(started) => {
                self.events.container(
                    &request.pod,
                    name,
                    Kind::Normal,
                    "Started",
                    format!("Started container {name}"),
                );
                if let Some(log_path) = log_path {
                    let link = self.container_log_link(request);
                    caravel_host::blocking(|| {
                        let _ = std::fs::create_dir_all(link.parent().unwrap_or(Path::new("/")));
                        let _ = std::os::unix::fs::symlink(log_path, link);
                    });
                }
                Ok(Running {
                    started,
                    image,
                    image_id,
                    stop_signal,
                })
            }
            // A container with this ID already exists. If it runs, the start counts as a success.
            Err(RuntimeError::Exists(_)) => match self.runtime.state(&request.id).await {
                Ok(ContainerState::Running(started)) => Ok(Running {
                    started,
                    image,
                    image_id,
                    stop_signal,
                }),
                _ => Err(StartError::Run {
                    message: format!("container {} exists already", request.id),
                    image,
                    image_id,
                }),
            },
            // The creation timed out, as on an overloaded node. It is retried, and is not a run.
            Err(error @ RuntimeError::StartTimeout(_)) => {
                Err(StartError::Spec(SpecError::create(error)))
            }
            // Something that the container needs is missing, such as its user. This is not a run
            // either.
            Err(error @ RuntimeError::Create(_)) => {
                self.start_failed.notify_one();
                Err(StartError::Spec(SpecError::create(error)))
            }
            // Any other failure, such as a missing executable, counts as a run that exited.
            Err(error) => {
                self.start_failed.notify_one();
                let _ = self.runtime.remove(&request.id).await;
                self.events.container(
                    &request.pod,
                    name,
                    Kind::Warning,
                    "Failed",
                    format!("Error: {error}"),
                );
                Err(StartError::Run {
                    message: error.to_string(),
                    image,
                    image_id,
                })
            }
        }
    }

    /// The symlink that log collectors read: `/var/log/containers/<pod>_<namespace>_<container>-<id>.log`.
    fn container_log_link(&self, request: &Start) -> PathBuf {
        let meta = &request.pod.metadata;
        let container = &request.container.name;
        let name = caravel_logs::log_link(meta.namespace(), meta.name(), container, &request.id);
        self.paths.log_links().join(name)
    }
}
