//! PodPresets. Follows `pkg/apis/settings/validation` of Kubernetes 1.19.

use caravel_api::FieldErrors;
use caravel_api::pod_preset::PodPreset;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};

use crate::core::pod::{env, volume};
use crate::strategy::{Strategy, spec_and_status};
use crate::validation::error_list::{At, ErrorList};
use crate::validation::labels;

impl Strategy for PodPreset {
    const GENERATION: bool = true;

    /// Applies the pod defaults, so that a preset's field compares equal to the same field in a
    /// pod.
    fn apply_defaults(&mut self) {
        let own = &mut self.spec;
        let container = Container {
            env: Some(own.env.clone()),
            volume_mounts: Some(own.volume_mounts.clone()),
            ..Container::default()
        };
        let mut pod = Pod {
            spec: Some(PodSpec {
                containers: vec![container],
                volumes: Some(own.volumes.clone()),
                ..PodSpec::default()
            }),
            ..Pod::default()
        };
        pod.normalise();
        pod.apply_defaults();
        let mut spec = pod.spec.unwrap_or_default();
        let container = spec.containers.pop().unwrap_or_default();
        own.volumes = spec.volumes.unwrap_or_default();
        own.env = container.env.unwrap_or_default();
        own.volume_mounts = container.volume_mounts.unwrap_or_default();
    }

    spec_and_status!(desired_changed);

    fn validate(&self) -> FieldErrors {
        let (mut errors, at, spec) = (ErrorList::new(), At::Root.child("spec"), &self.spec);
        labels::validate_selector(&mut errors, &spec.selector, &at.child("selector"));
        if spec.env.is_empty() && spec.env_from.is_empty() && spec.volumes.is_empty() {
            errors.required(&at, "must specify at least one of env, envFrom and volumes");
        }
        env::validate(&mut errors, &spec.env, &at.child("env"));
        env::validate_from(&mut errors, &spec.env_from, &at.child("envFrom"));
        let volumes = volume::validate(&mut errors, &spec.volumes, &at.child("volumes"));
        let mounts = at.child("volumeMounts");
        for (index, mount) in spec.volume_mounts.iter().enumerate() {
            if !volumes.contains_key(mount.name.as_str()) {
                errors.not_found(&mounts.index(index).child("name"), mount.name.as_str());
            }
            if mount.mount_path.is_empty() {
                errors.required(&mounts.index(index).child("mountPath"), "");
            }
        }
        errors.into_errors()
    }
}
