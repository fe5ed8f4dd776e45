//! A pod's containers and priority.

use k8s_openapi::api::core::v1::{Container, EphemeralContainer, PodSpec};

/// The values of a volume mount's `bindMountOptions`.
pub const BIND_MOUNT_OPTIONS: [&str; 3] = ["nodev", "noexec", "nosuid"];

/// This priority and all higher ones belong to the built-in classes `system-*-critical`.
pub const CRITICAL: i32 = 2_000_000_000;

/// Returns the init containers, then the regular containers. Ephemeral containers are left out.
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

/// Converts an ephemeral container to a `Container`. Only the fields that are allowed for ephemeral
/// containers are copied.
pub fn of_ephemeral(container: &EphemeralContainer) -> Container {
    let container = container.clone();
    Container {
        name: container.name,
        image: container.image,
        image_pull_policy: container.image_pull_policy,
        command: container.command,
        args: container.args,
        working_dir: container.working_dir,
        env: container.env,
        env_from: container.env_from,
        volume_mounts: container.volume_mounts,
        volume_devices: container.volume_devices,
        security_context: container.security_context,
        stdin: container.stdin,
        stdin_once: container.stdin_once,
        tty: container.tty,
        termination_message_path: container.termination_message_path,
        termination_message_policy: container.termination_message_policy,
        ..Container::default()
    }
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
