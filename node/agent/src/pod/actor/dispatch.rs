//! Starts the steps that were planned for a pod. A *step* is one action on a pod, such as pulling
//! an image or starting a container.
//!
//! The [`Actor`] is the task that manages one pod. The actor marks a step as in progress in the
//! pod's observed state, and then spawns a task in which an *executor* does the work.

use caravel_host::spawn_blocking;
use caravel_node_state::events::Kind;
use caravel_node_state::metrics::{self, METRICS};

use super::{Actor, StepResult};
use crate::pod::observed::{ImageState, Stage};
use crate::pod::plan::{PullPolicy, Step};
use crate::pod::steps::image::ImageError;
use crate::pod::steps::sandbox_files;
use crate::pod::unwind;

impl Actor {
    pub(super) fn start_step(&mut self, step: Step) {
        match step {
            Step::CreateSandbox => self.create_sandbox(),
            Step::SetUpVolumes => self.set_up_volumes(),
            Step::Resize => self.resize(),
            Step::GetImage {
                container,
                image,
                policy,
            } => self.get_image(container, image, policy),
            Step::Start {
                container,
                restart_count,
                consecutive_restarts,
            } => self.start(&container, restart_count, consecutive_restarts),
            Step::PostStart { container, id } => self.post_start(container, id),
            Step::Stop(stop) => self.stop(stop),
            Step::Remove { container, id } => self.remove_attempt(container, id),
            Step::BackingOff { container, message } => {
                if self.reported_backoffs.insert(container.clone()) {
                    self.node.events.container(
                        &self.pod,
                        &container,
                        Kind::Warning,
                        "BackOff",
                        message,
                    );
                }
            }
            Step::Unprepare => self.unprepare_resource_claims(),
            Step::CleanUp => self.clean_up(),
            Step::DeleteObject => {
                self.observed.delete_started = true;
                self.spawn(move |executors, pod| async move {
                    unwind::restart_on_panic(|| executors.status.delete(&pod)).await;
                    StepResult::Deleted
                });
            }
            // This step only says when to plan again, so there is nothing to start.
            Step::SyncAt(_) => {}
        }
    }

    fn create_sandbox(&mut self) {
        self.observed.sandbox = Stage::InProgress;
        let is_new = self.observed.is_sandbox_unused();
        let directory = self.node.paths.directory(&self.pod);
        self.spawn(move |executors, pod| async move {
            if is_new {
                // No container has started in this sandbox, so have its files written afresh.
                spawn_blocking(move || sandbox_files::discard(&directory)).await;
            }
            let result =
                unwind::catch_panic(executors.sandboxes.create(&executors.network, &pod)).await;
            metrics::count(&METRICS.started_pods, &[]);
            if result.is_err() {
                metrics::count(&METRICS.started_pods_errors, &[]);
            }
            StepResult::Sandbox(result)
        });
    }

    fn set_up_volumes(&mut self) {
        self.observed.volumes = Stage::InProgress;
        self.spawn(move |executors, pod| async move {
            let began = std::time::Instant::now();
            let result = unwind::catch_panic(executors.volumes.set_up(&pod)).await;
            METRICS.mounted(&pod, began, result.is_ok());
            StepResult::Volumes(result)
        });
    }

    /// Ensures that the container's image and the images of its volumes are on the node.
    fn get_image(&mut self, container: String, image: String, policy: PullPolicy) {
        self.observed
            .images
            .insert(container.clone(), ImageState::Pulling);
        let container_spec = self.container(&container).unwrap_or_default();
        self.spawn(move |executors, pod| async move {
            let pull = async {
                let images = &executors.images;
                images.ensure(&pod, &container, &image, policy).await?;
                executors
                    .volumes
                    .pull_images(images, &pod, &container_spec)
                    .await
            };
            let result = unwind::none_on_panic(pull).await.unwrap_or_else(|| {
                Err(ImageError {
                    image: image.clone(),
                    reason: "ErrImagePull",
                    message: unwind::PANICKED.to_owned(),
                })
            });
            StepResult::Image(container, image, result)
        });
    }

    /// Forgets the container's attempt `id`, removes it from the runtime, and deletes its
    /// checkpoint file and its logs. An *attempt* is one run of a container, with its own ID.
    fn remove_attempt(&mut self, container: String, id: String) {
        let attempts = self.observed.attempts.get_mut(&container);
        let removed =
            attempts.and_then(|all| all.extract_if(.., |attempt| attempt.id == id).next());
        self.observed.probes.remove(&id);
        self.observed.kill_requests.remove(&id);
        self.observed.hooks_begun.remove(&id);
        let checkpoint = self.checkpoint(&container, &id);
        self.observed.resize.containers.remove(&id);
        self.spawn(move |executors, pod| async move {
            let runtime = executors.containers.runtime();
            if let Err(error) = unwind::catch_panic(runtime.remove(&id)).await {
                tracing::warn!(container = id, %error, "old container not removed");
            }
            if let Some(old) = removed {
                unwind::none_on_panic(spawn_blocking(move || {
                    checkpoint.remove();
                    executors
                        .logs
                        .remove_attempt(&pod, &container, old.restart_count);
                }))
                .await;
            }
            StepResult::Finished
        });
    }
}
