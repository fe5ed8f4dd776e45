//! One run of a pod's container, as the CRI describes it.

use std::path::PathBuf;
use std::sync::Arc;

use caravel_kubelet::cri::{self, container_status, mount};
use caravel_runtime::{ContainerSpec, ContainerState, Propagation, User};
use jiff::Timestamp;
use k8s_openapi::api::core::v1;

use crate::sandbox::{Labels, Sandbox, nanos};

const DEFAULT_CPU_PERIOD_MICROS: u64 = 100_000;

#[derive(Clone, Debug)]
pub struct Container {
    pub sandbox: Arc<Sandbox>,
    pub name: String,
    /// The container's restart count.
    pub attempt: u32,
    pub spec: ContainerSpec,
    pub state: ContainerState,
    /// The container's entry in the pod's spec, if the pod is known.
    pub declared: Option<v1::Container>,
    pub log: PathBuf,
    /// The image as the pod's spec names it, such as `nginx`.
    pub image_asked: String,
    /// The normalized name, such as `docker.io/library/nginx:latest`.
    pub image_name: String,
    /// The image as `REPOSITORY@DIGEST`, or its ID if it has no such reference.
    pub image_ref: String,
    pub image_id: String,
}

impl Container {
    pub fn id(&self) -> &str {
        &self.spec.id
    }

    pub fn pid(&self) -> Option<i32> {
        match self.state {
            ContainerState::Running(started) => Some(started.pid),
            _ => None,
        }
    }

    pub fn cri_state(&self) -> cri::ContainerState {
        match self.state {
            ContainerState::Creating => cri::ContainerState::Created,
            ContainerState::Running(_) => cri::ContainerState::Running,
            ContainerState::Exited(_) | ContainerState::Interrupted(_) | ContainerState::Lost => {
                cri::ContainerState::Exited
            }
        }
    }

    fn started_at(&self) -> Option<Timestamp> {
        match &self.state {
            ContainerState::Running(started) => Some(started.started_at),
            ContainerState::Exited(exit) | ContainerState::Interrupted(exit) => {
                Some(exit.started_at)
            }
            ContainerState::Creating | ContainerState::Lost => None,
        }
    }

    /// The creation time is the start time, because the runtime creates and starts a container in one step.
    fn created_at(&self) -> i64 {
        nanos(self.started_at().unwrap_or(self.sandbox.created_at))
    }

    pub(crate) fn metadata(&self) -> cri::ContainerMetadata {
        cri::ContainerMetadata {
            name: self.name.clone(),
            attempt: self.attempt,
        }
    }

    pub(crate) fn labels(&self) -> Labels {
        let mut labels = self.sandbox.identity();
        labels.insert("io.kubernetes.container.name".into(), self.name.clone());
        labels
    }

    pub(crate) fn annotations(&self) -> Labels {
        let empty = v1::Container::default();
        let declared = self.declared.as_ref().unwrap_or(&empty);
        let pod = self.sandbox.pod.as_ref().and_then(|pod| pod.spec.as_ref());
        let grace = pod.and_then(|spec| spec.termination_grace_period_seconds);
        // Wrap the container in a `PodSpec`, because the codec cannot encode a container by itself.
        let encoded = caravel_codec::to_value(&v1::PodSpec {
            containers: vec![declared.clone()],
            ..v1::PodSpec::default()
        });
        let json_at = |path| Some(encoded["containers"][0].pointer(path)?.to_string());
        let values = [
            ("container.restartCount", Some(self.attempt.to_string())),
            (
                "container.terminationMessagePath",
                declared.termination_message_path.clone(),
            ),
            (
                "container.terminationMessagePolicy",
                declared.termination_message_policy.clone(),
            ),
            ("container.ports", json_at("/ports")),
            ("container.preStopHandler", json_at("/lifecycle/preStop")),
            (
                "pod.terminationGracePeriod",
                grace.map(|seconds| seconds.to_string()),
            ),
        ];
        let present = values.into_iter();
        let present =
            present.filter_map(|(key, value)| Some((format!("io.kubernetes.{key}"), value?)));
        present.collect()
    }

    pub(crate) fn mounts(&self) -> Vec<cri::Mount> {
        let describe = |mount: &caravel_runtime::Mount| {
            let propagation = match mount.propagation {
                Propagation::Private => mount::Propagation::Private,
                Propagation::HostToContainer => mount::Propagation::HostToContainer,
                Propagation::Bidirectional => mount::Propagation::Bidirectional,
            };
            cri::Mount {
                container_path: mount.target.display().to_string(),
                host_path: mount.source.display().to_string(),
                readonly: mount.read_only,
                propagation: propagation.into(),
                recursive_read_only: mount.recursive_read_only,
            }
        };
        self.spec.mounts.iter().map(describe).collect()
    }

    pub(crate) fn resources(&self) -> cri::LinuxResources {
        let resources = &self.spec.resources;
        let huge_pages =
            (resources.hugepages.iter()).map(|(size, &limit)| cri::linux_resources::HugePages {
                page_size: size.clone(),
                limit,
            });
        cri::LinuxResources {
            cpu_period: resources
                .cpu_period
                .unwrap_or(DEFAULT_CPU_PERIOD_MICROS)
                .cast_signed(),
            cpu_quota: resources.cpu_quota.unwrap_or_default().max(0),
            cpu_shares: resources.cpu_shares.unwrap_or_default().cast_signed(),
            memory_limit_in_bytes: resources.memory_limit.unwrap_or_default().max(0),
            oom_score_adj: self.spec.oom_score_adj.unwrap_or_default().into(),
            cpuset_cpus: resources.cpuset.clone().unwrap_or_default(),
            hugepage_limits: huge_pages.collect(),
        }
    }

    /// The container's entry for `ListContainers`. It names the image by its ID, whereas `status`
    /// uses the image's name.
    pub fn summary(&self) -> cri::Container {
        cri::Container {
            id: self.id().to_owned(),
            sandbox_id: self.sandbox.id.clone(),
            metadata: Some(self.metadata()),
            image: Some(cri::ImageSpec {
                image: self.image_id.clone(),
                user_specified_image: self.image_asked.clone(),
            }),
            image_ref: self.image_id.clone(),
            state: self.cri_state().into(),
            created_at: self.created_at(),
            labels: self.labels(),
            annotations: self.annotations(),
            image_id: self.image_id.clone(),
        }
    }

    pub fn status(&self, user: Option<&User>) -> cri::ContainerStatus {
        let (exit_code, reason, finished_at) = match &self.state {
            ContainerState::Creating | ContainerState::Running(_) => (0, "", 0),
            // The container's shim was killed, and the container with it, so no exit was recorded.
            ContainerState::Lost => (137, "Error", self.created_at()),
            // The container was running when the machine went down.
            ContainerState::Interrupted(exit) => (exit.code, "Unknown", nanos(exit.finished_at)),
            ContainerState::Exited(exit) => {
                let reason = match exit.code {
                    _ if exit.oom => "OOMKilled",
                    0 => "Completed",
                    _ => "Error",
                };
                (exit.code, reason, nanos(exit.finished_at))
            }
        };
        let user = user.map(|user| cri::LinuxUser {
            uid: user.uid.into(),
            gid: user.gid.into(),
            supplemental_groups: user.additional_gids.iter().map(|&id| id.into()).collect(),
        });
        cri::ContainerStatus {
            id: self.id().to_owned(),
            metadata: Some(self.metadata()),
            state: self.cri_state().into(),
            created_at: self.created_at(),
            started_at: self.started_at().map_or(0, nanos),
            finished_at,
            exit_code,
            image: Some(cri::ImageSpec {
                image: self.image_name.clone(),
                user_specified_image: self.image_asked.clone(),
            }),
            image_ref: self.image_ref.clone(),
            reason: reason.to_owned(),
            labels: self.labels(),
            annotations: self.annotations(),
            mounts: self.mounts(),
            log_path: self.log.display().to_string(),
            resources: Some(container_status::Resources {
                linux: Some(self.resources()),
            }),
            image_id: self.image_id.clone(),
            user: Some(container_status::User { linux: user }),
        }
    }
}
