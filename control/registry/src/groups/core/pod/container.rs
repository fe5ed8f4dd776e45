//! Validates a pod's containers: regular, init, sidecar and ephemeral ones.
//!
//! Follows `validateContainers`, `validateInitContainers` and `validateEphemeralContainers` of
//! `pkg/apis/core/validation`.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{
    Container, ContainerPort, EphemeralContainer, PodSpec, Volume, VolumeMount,
};
use serde_json::json;

use super::{env, probe, security, volume};
use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::validation::names;
use crate::validation::quantities;

pub const PULL_POLICIES: &[&str] = &["Always", "IfNotPresent", "Never"];
pub const PROTOCOLS: &[&str] = &["SCTP", "TCP", "UDP"];

/// The parts of a pod that its containers are validated against.
pub struct PodContext<'a> {
    pub spec: &'a PodSpec,
    /// The valid volumes, by name.
    pub volumes: &'a BTreeMap<&'a str, &'a Volume>,
    /// Names in `resourceClaims`.
    pub claims: &'a BTreeSet<&'a str>,
}

impl PodContext<'_> {
    fn grace_seconds(&self) -> Option<i64> {
        self.spec.termination_grace_period_seconds
    }
}

/// Validates the regular, the init and the ephemeral containers, in that order. A name must be
/// unique across all three lists. Every container goes through `validate_common`, which calls most
/// other functions of this file.
pub fn validate_all(errors: &mut ErrorList, pod_context: &PodContext, at: &FieldPath) {
    let spec = pod_context.spec;
    let regular_at = at.child("containers");
    if spec.containers.is_empty() {
        errors.required(&regular_at, "");
    }
    let mut seen = BTreeSet::new();
    for (index, container) in spec.containers.iter().enumerate() {
        let at = regular_at.index(index);
        validate_common(errors, container, pod_context, &at);
        if !seen.insert(container.name.as_str()) {
            errors.duplicate(&at.child("name"), container.name.as_str());
        }
        validate_hooks_and_probes(errors, container, pod_context, &at);
        let restart_rules = container
            .restart_policy_rules
            .as_deref()
            .unwrap_or_default();
        if container.restart_policy.is_some() && restart_rules.is_empty() {
            container_restart_policy(errors, container, &at);
        }
    }
    host_port_conflicts(errors, &spec.containers, &regular_at);
    let init_at = at.child("initContainers");
    for (index, container) in spec.init_containers.iter().flatten().enumerate() {
        let at = init_at.index(index);
        validate_common(errors, container, pod_context, &at);
        let sidecar = container.restart_policy.as_deref() == Some("Always");
        if container.restart_policy.is_some() {
            container_restart_policy(errors, container, &at);
        }
        if !container.name.is_empty() && !seen.insert(container.name.as_str()) {
            errors.duplicate(&at.child("name"), container.name.as_str());
        }
        // Init containers run one at a time, so each one's host ports are checked on their own.
        host_port_conflicts(errors, std::slice::from_ref(container), &init_at);
        if sidecar {
            validate_hooks_and_probes(errors, container, pod_context, &at);
        } else {
            for (name, is_set) in [
                ("lifecycle", container.lifecycle.is_some()),
                ("livenessProbe", container.liveness_probe.is_some()),
                ("readinessProbe", container.readiness_probe.is_some()),
                ("startupProbe", container.startup_probe.is_some()),
            ] {
                if is_set {
                    errors.forbidden(
                        &at.child(name),
                        "may not be set for init containers without restartPolicy=Always",
                    );
                }
            }
        }
    }
    let ephemeral_at = at.child("ephemeralContainers");
    // An ephemeral container's `targetContainerName` must be one of these names.
    let non_ephemeral_names = seen.clone();
    for (index, container) in spec.ephemeral_containers.iter().flatten().enumerate() {
        let at = ephemeral_at.index(index);
        validate_ephemeral(errors, container, pod_context, &non_ephemeral_names, &at);
        if !seen.insert(container.name.as_str()) {
            errors.duplicate(&at.child("name"), container.name.as_str());
        }
    }
}

fn container_restart_policy(errors: &mut ErrorList, container: &Container, at: &FieldPath) {
    if let Some(policy) = container
        .restart_policy
        .as_deref()
        .filter(|policy| !matches!(*policy, "Always" | "OnFailure" | "Never"))
    {
        errors.not_supported(
            &at.child("restartPolicy"),
            policy,
            &["Always", "Never", "OnFailure"],
        );
    }
}

/// Validates lifecycle hooks and probes, which only regular containers and sidecars may have.
fn validate_hooks_and_probes(
    errors: &mut ErrorList,
    container: &Container,
    pod_context: &PodContext,
    at: &FieldPath,
) {
    if let Some(lifecycle) = &container.lifecycle {
        probe::validate_lifecycle(
            errors,
            lifecycle,
            pod_context.grace_seconds(),
            &at.child("lifecycle"),
        );
    }
    for (name, probe_type, probe) in [
        (
            "livenessProbe",
            probe::ProbeType::Liveness,
            &container.liveness_probe,
        ),
        (
            "readinessProbe",
            probe::ProbeType::Readiness,
            &container.readiness_probe,
        ),
        (
            "startupProbe",
            probe::ProbeType::Startup,
            &container.startup_probe,
        ),
    ] {
        if let Some(probe) = probe {
            probe::validate(
                errors,
                probe,
                probe_type,
                pod_context.grace_seconds(),
                &at.child(name),
            );
        }
    }
}

/// Validates the fields that every type of container has.
fn validate_common(
    errors: &mut ErrorList,
    container: &Container,
    pod_context: &PodContext,
    at: &FieldPath,
) {
    let name_at = at.child("name");
    if container.name.is_empty() {
        errors.required(&name_at, "");
    } else {
        errors.report_problems(&name_at, &container.name, names::dns_label(&container.name));
    }
    if non_empty(&container.image).is_none() {
        errors.required(&at.child("image"), "");
    }
    errors.one_of(
        &at.child("terminationMessagePolicy"),
        container.termination_message_policy.as_deref(),
        &["FallbackToLogsOnError", "File"],
    );
    ports(
        errors,
        container.ports.as_deref().unwrap_or_default(),
        &at.child("ports"),
    );
    env::validate(
        errors,
        container.env.as_deref().unwrap_or_default(),
        &at.child("env"),
    );
    env::validate_from(
        errors,
        container.env_from.as_deref().unwrap_or_default(),
        &at.child("envFrom"),
    );
    mounts(errors, container, pod_context, &at.child("volumeMounts"));
    devices(errors, container, pod_context, &at.child("volumeDevices"));
    errors.one_of(
        &at.child("imagePullPolicy"),
        container.image_pull_policy.as_deref(),
        PULL_POLICIES,
    );
    if let Some(resources) = &container.resources {
        let at = at.child("resources");
        let is_pod_level = false;
        quantities::validate_requirements(
            errors,
            resources.limits.as_ref(),
            resources.requests.as_ref(),
            is_pod_level,
            &at,
        );
        for (index, claim) in resources.claims.iter().flatten().enumerate() {
            if !pod_context.claims.contains(&claim.name.as_str()) {
                errors.not_found(&at.child("claims").index(index), claim.name.as_str());
            }
        }
    }
    resize_policies(errors, container, pod_context, &at.child("resizePolicy"));
    if let Some(context) = &container.security_context {
        security::validate_container(
            errors,
            context,
            pod_context.spec.host_users.unwrap_or(true),
            &at.child("securityContext"),
        );
    }
}

fn resize_policies(
    errors: &mut ErrorList,
    container: &Container,
    pod_context: &PodContext,
    at: &FieldPath,
) {
    let mut seen = BTreeSet::new();
    for (index, policy) in container.resize_policy.iter().flatten().enumerate() {
        if !seen.insert(policy.resource_name.as_str()) {
            errors.duplicate(&at.index(index), policy.resource_name.as_str());
        }
        errors.one_of(at, Some(&policy.resource_name), &["cpu", "memory"]);
        errors.one_of(
            at,
            Some(&policy.restart_policy),
            &["NotRequired", "RestartContainer"],
        );
        if pod_context.spec.restart_policy.as_deref() == Some("Never")
            && policy.restart_policy != "NotRequired"
        {
            errors.invalid(
                at,
                policy.restart_policy.as_str(),
                "must be 'NotRequired' when `restartPolicy` is 'Never'",
            );
        }
    }
}

fn ports(errors: &mut ErrorList, ports: &[ContainerPort], at: &FieldPath) {
    let mut seen = BTreeSet::new();
    for (index, port) in ports.iter().enumerate() {
        let at = at.index(index);
        if let Some(name) = non_empty(&port.name) {
            let faults = names::port_name(name);
            if !faults.is_empty() {
                errors.report_problems(&at.child("name"), name, faults);
            } else if !seen.insert(name) {
                errors.duplicate(&at.child("name"), name);
            }
        }
        if port.container_port == 0 {
            errors.required(&at.child("containerPort"), "");
        } else {
            errors.report_number_problems(
                &at.child("containerPort"),
                i64::from(port.container_port),
                names::port_number(port.container_port),
            );
        }
        if let Some(host) = port.host_port.filter(|host| *host != 0) {
            errors.report_number_problems(
                &at.child("hostPort"),
                i64::from(host),
                names::port_number(host),
            );
        }
        errors.one_of(&at.child("protocol"), port.protocol.as_deref(), PROTOCOLS);
    }
}

/// Reports a host port that `containers` bind twice, in the form `TCP/10.0.0.1/8080`.
fn host_port_conflicts(errors: &mut ErrorList, containers: &[Container], at: &FieldPath) {
    let mut seen = BTreeSet::new();
    for (index, container) in containers.iter().enumerate() {
        for (port_index, port) in container.ports.iter().flatten().enumerate() {
            let Some(host) = port.host_port.filter(|host| *host != 0) else {
                continue;
            };
            let binding = format!(
                "{}/{}/{host}",
                port.protocol.as_deref().unwrap_or_default(),
                port.host_ip.as_deref().unwrap_or_default()
            );
            if !seen.insert(binding.clone()) {
                errors.duplicate(
                    &at.index(index)
                        .child("ports")
                        .index(port_index)
                        .child("hostPort"),
                    binding,
                );
            }
        }
    }
}

fn mounts(errors: &mut ErrorList, container: &Container, pod_context: &PodContext, at: &FieldPath) {
    let devices = container.volume_devices.iter().flatten();
    let (device_names, device_paths): (BTreeSet<_>, BTreeSet<_>) = devices
        .map(|device| (&device.name, &device.device_path))
        .unzip();
    let privileged = container
        .security_context
        .as_ref()
        .and_then(|context| context.privileged)
        == Some(true);
    let mut paths = BTreeSet::new();
    for (index, mount) in container.volume_mounts.iter().flatten().enumerate() {
        let mount_at = at.index(index);
        let (name_at, path_at) = (mount_at.child("name"), mount_at.child("mountPath"));
        if mount.name.is_empty() {
            errors.required(&name_at, "");
        }
        let mounted_volume = pod_context.volumes.get(mount.name.as_str());
        if mounted_volume.is_none() {
            errors.not_found(&name_at, mount.name.as_str());
        }
        if mount.mount_path.is_empty() {
            errors.required(&path_at, "");
        }
        if !paths.insert(mount.mount_path.as_str()) {
            errors.invalid(&path_at, mount.mount_path.as_str(), "must be unique");
        }
        if device_names.contains(&mount.name) {
            errors.invalid(
                &name_at,
                mount.name.as_str(),
                "must not already exist in volumeDevices",
            );
        }
        if device_paths.contains(&mount.mount_path) {
            errors.invalid(
                &path_at,
                mount.mount_path.as_str(),
                "must not already exist as a path in volumeDevices",
            );
        }
        sub_paths(errors, mount, at, &mount_at);
        // Upstream omits the mount's index from the paths of these errors.
        if let Some(propagation) = mount.mount_propagation.as_deref() {
            let at = at.child("mountPropagation");
            errors.one_of(
                &at,
                Some(propagation),
                &["Bidirectional", "HostToContainer", "None"],
            );
            if propagation == "Bidirectional" && !privileged {
                errors.forbidden(
                    &at,
                    "Bidirectional mount propagation is available only to privileged containers",
                );
            }
        }
        recursive_read_only(errors, mount, &at.child("recursiveReadOnly"));
    }
}

/// Validates `subPath` and `subPathExpr`. Like upstream, most errors omit the mount's index.
fn sub_paths(
    errors: &mut ErrorList,
    mount: &VolumeMount,
    list_at: &FieldPath,
    mount_at: &FieldPath,
) {
    if let Some(path) = non_empty(&mount.sub_path) {
        volume::relative_path_without_parent(errors, path, &list_at.child("subPath"));
    }
    if let Some(expression) = non_empty(&mount.sub_path_expr) {
        if non_empty(&mount.sub_path).is_some() {
            errors.invalid(
                &mount_at.child("subPathExpr"),
                expression,
                "subPathExpr and subPath are mutually exclusive",
            );
        }
        volume::relative_path_without_parent(errors, expression, &list_at.child("subPathExpr"));
    }
}

fn recursive_read_only(errors: &mut ErrorList, mount: &VolumeMount, at: &FieldPath) {
    match mount.recursive_read_only.as_deref() {
        None | Some("Disabled") => {}
        Some("Enabled" | "IfPossible") => {
            if mount.read_only != Some(true) {
                errors.forbidden(at, "may only be specified when readOnly is true");
            }
            if !matches!(mount.mount_propagation.as_deref(), None | Some("None")) {
                errors.forbidden(
                    at,
                    "may only be specified when mountPropagation is None or not specified",
                );
            }
        }
        Some(other) => errors.not_supported(at, other, &["Disabled", "Enabled", "IfPossible"]),
    }
}

fn devices(
    errors: &mut ErrorList,
    container: &Container,
    pod_context: &PodContext,
    at: &FieldPath,
) {
    let (mut seen_names, mut seen_paths) = (BTreeSet::new(), BTreeSet::new());
    for (index, device) in container.volume_devices.iter().flatten().enumerate() {
        let at = at.index(index);
        let (name_at, path_at) = (at.child("name"), at.child("devicePath"));
        if device.name.is_empty() {
            errors.required(&name_at, "");
        } else if !seen_names.insert(device.name.as_str()) {
            errors.invalid(&name_at, device.name.as_str(), "must be unique");
        }
        match pod_context.volumes.get(device.name.as_str()) {
            None => errors.not_found(&name_at, device.name.as_str()),
            Some(volume) if volume.persistent_volume_claim.is_none() && volume.ephemeral.is_none() => errors.invalid(
                &name_at,
                device.name.as_str(),
                "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode",
            ),
            Some(_) => {}
        }
        if device.device_path.is_empty() {
            errors.required(&path_at, "");
        } else if device.device_path.split('/').any(|part| part == "..") {
            errors.invalid(
                &path_at,
                device.device_path.as_str(),
                "can not contain backsteps ('..')",
            );
        } else if !seen_paths.insert(device.device_path.as_str()) {
            errors.invalid(&path_at, device.device_path.as_str(), "must be unique");
        }
    }
}

fn validate_ephemeral(
    errors: &mut ErrorList,
    container: &EphemeralContainer,
    pod_context: &PodContext,
    non_ephemeral_names: &BTreeSet<&str>,
    at: &FieldPath,
) {
    validate_common(
        errors,
        &caravel_pod::spec::of_ephemeral(container),
        pod_context,
        at,
    );
    forbid_image_whitespace(errors, container.image.as_deref(), at);
    if let Some(target) = non_empty(&container.target_container_name)
        .filter(|target| !non_ephemeral_names.contains(target))
    {
        errors.not_found(&at.child("targetContainerName"), target);
    }
    let has_resources = container
        .resources
        .as_ref()
        .is_some_and(|resources| json!(resources) != json!({}));
    for (name, is_set) in [
        (
            "ports",
            container
                .ports
                .as_ref()
                .is_some_and(|ports| !ports.is_empty()),
        ),
        ("resources", has_resources),
        ("livenessProbe", container.liveness_probe.is_some()),
        ("readinessProbe", container.readiness_probe.is_some()),
        ("startupProbe", container.startup_probe.is_some()),
        ("lifecycle", container.lifecycle.is_some()),
        ("restartPolicy", container.restart_policy.is_some()),
        (
            "restartPolicyRules",
            container.restart_policy_rules.is_some(),
        ),
        ("resizePolicy", container.resize_policy.is_some()),
    ] {
        if is_set {
            errors.forbidden(&at.child(name), "cannot be set for an Ephemeral Container");
        }
    }
    for (index, mount) in container.volume_mounts.iter().flatten().enumerate() {
        for (name, value) in [
            ("subPath", &mount.sub_path),
            ("subPathExpr", &mount.sub_path_expr),
        ] {
            if non_empty(value).is_some() {
                errors.forbidden(
                    &at.child("volumeMounts").index(index).child(name),
                    "cannot be set for an Ephemeral Container",
                );
            }
        }
    }
}

/// Rejects whitespace around an image name. This check is not applied to pod templates, because
/// upstream has always accepted such whitespace in them.
pub fn forbid_image_whitespace(errors: &mut ErrorList, image: Option<&str>, at: &FieldPath) {
    if let Some(image) = image.filter(|image| image.trim().len() != image.len()) {
        errors.invalid(
            &at.child("image"),
            image,
            "must not have leading or trailing whitespace",
        );
    }
}
