//! A pod's containers and priority.

use k8s_openapi::api::core::v1::{Container, PodSpec};

/// Priorities from here up belong to the built-in classes `system-*-critical`.
pub const CRITICAL: i32 = 2_000_000_000;

/// Init containers first, then the others.
pub fn containers(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    spec.init_containers
        .iter()
        .flatten()
        .chain(&spec.containers)
}

pub fn containers_mut(spec: &mut PodSpec) -> impl Iterator<Item = &mut Container> {
    spec.init_containers
        .iter_mut()
        .flatten()
        .chain(&mut spec.containers)
}

/// Whether an init container keeps running beside the main ones.
pub fn is_sidecar(init: &Container) -> bool {
    init.restart_policy.as_deref() == Some("Always")
}

/// The containers that run as long as the pod does.
pub fn long_running(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    let init = spec.init_containers.iter().flatten();
    spec.containers
        .iter()
        .chain(init.filter(|init| is_sidecar(init)))
}

pub fn priority(spec: &PodSpec) -> i32 {
    spec.priority.unwrap_or(0)
}
