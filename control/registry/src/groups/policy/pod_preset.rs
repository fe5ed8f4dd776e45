//! Defaults and validation of PodPresets, which add environment variables and volumes to the new
//! pods that they select. Follows `pkg/apis/settings/validation` of Kubernetes 1.19, the last
//! release that had PodPresets.

use caravel_api::FieldErrors;
use caravel_api::pod_preset::PodPreset;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};

use crate::groups::core::pod::{env, volume};
use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath};
use crate::validation::labels;

impl Strategy for PodPreset {
    const TRACKS_GENERATION: bool = true;

    /// Applies the pod defaults, so that a preset's field compares equal to the same field in a
    /// pod.
    fn apply_defaults(&mut self) {
        let preset = &mut self.spec;
        let container = Container {
            env: Some(preset.env.clone()),
            volume_mounts: Some(preset.volume_mounts.clone()),
            ..Container::default()
        };
        let mut pod = Pod {
            spec: Some(PodSpec {
                containers: vec![container],
                volumes: Some(preset.volumes.clone()),
                ..PodSpec::default()
            }),
            ..Pod::default()
        };
        pod.normalise();
        pod.apply_defaults();
        let mut spec = pod.spec.unwrap_or_default();
        let container = spec.containers.pop().unwrap_or_default();
        preset.volumes = spec.volumes.unwrap_or_default();
        preset.env = container.env.unwrap_or_default();
        preset.volume_mounts = container.volume_mounts.unwrap_or_default();
    }

    // Any change of the spec increments the generation.
    standard_methods!(increments_generation);

    fn validate(&self) -> FieldErrors {
        let (mut errors, at, spec) = (ErrorList::new(), FieldPath::Root.child("spec"), &self.spec);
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
