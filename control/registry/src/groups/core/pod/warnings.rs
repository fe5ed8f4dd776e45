//! Warnings about valid but questionable fields of a pod or template.
//!
//! Follows `pkg/api/pod/warnings.go`.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Container, ContainerPort, PodSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::validation::error_list::FieldPath;
use crate::validation::node_labels;

/// Returns the warnings about `spec`, whose field path is `at`.
pub fn of_spec(spec: &PodSpec, at: &FieldPath) -> Vec<String> {
    let mut warnings = Vec::new();
    for key in spec.node_selector.iter().flatten().map(|(key, _)| key) {
        if let Some(why) = node_labels::deprecation(key) {
            warnings.push(format!(
                "{}: {why}",
                at.child("nodeSelector").key(key).path()
            ));
        }
    }
    for (index, volume) in spec.volumes.iter().flatten().enumerate() {
        let volumes_at = at.child("volumes");
        let volume_at = volumes_at.index(index);
        if volume.git_repo.is_some() {
            warnings.push(format!(
                "{}: deprecated in v1.11",
                volume_at.child("gitRepo").path()
            ));
        }
        if volume.glusterfs.is_some() {
            warnings.push(format!("{}: deprecated in v1.25, this feature will be removed soon after in a subsequent release", volume_at.child("glusterfs").path()));
        }
    }
    let mut alias_ips = BTreeSet::new();
    for (index, alias) in spec.host_aliases.iter().flatten().enumerate() {
        if !alias_ips.insert(&alias.ip) {
            warnings.push(format!(
                "{}: duplicate ip {:?}",
                at.child("hostAliases").index(index).child("ip").path(),
                alias.ip
            ));
        }
    }
    let mut secret_names = BTreeSet::new();
    for (index, secret) in spec.image_pull_secrets.iter().flatten().enumerate() {
        let path = at.child("imagePullSecrets").index(index).path();
        if secret.name.is_empty() {
            warnings.push(format!("{path}: invalid empty name {:?}", secret.name));
        } else if !secret_names.insert(&secret.name) {
            warnings.push(format!("{path}: duplicate name {:?}", secret.name));
        }
    }
    warn_about_containers(&spec.containers, &at.child("containers"), &mut warnings);
    if let Some(containers) = &spec.init_containers {
        warn_about_containers(containers, &at.child("initContainers"), &mut warnings);
    }
    if spec
        .termination_grace_period_seconds
        .is_some_and(|seconds| seconds < 0)
    {
        warnings.push(format!(
            "{}: must be >= 0; negative values are invalid and will be treated as 1",
            at.child("terminationGracePeriodSeconds").path()
        ));
    }
    warnings
}

fn warn_about_containers(containers: &[Container], at: &FieldPath, warnings: &mut Vec<String>) {
    for (index, container) in containers.iter().enumerate() {
        let container_at = at.index(index);
        warn_about_duplicate_variables(container, &container_at, warnings);
        warn_about_duplicate_ports(container, &container_at, warnings);
        warnings.extend(prefixed_capability(container, &container_at));
        warn_about_fractional_memory(container, &container_at, warnings);
    }
}

fn warn_about_duplicate_variables(
    container: &Container,
    at: &FieldPath,
    warnings: &mut Vec<String>,
) {
    let mut names = BTreeSet::new();
    for (index, var) in container.env.iter().flatten().enumerate() {
        if !names.insert(&var.name) {
            let path = at.child("env").index(index).path();
            warnings.push(format!(
                "{path}: hides previous definition of {:?}, which may be dropped when using apply",
                var.name
            ));
        }
    }
}

fn warn_about_duplicate_ports(container: &Container, at: &FieldPath, warnings: &mut Vec<String>) {
    let ports_at = at.child("ports");
    let mut index_by_port: BTreeMap<(i32, &str), usize> = BTreeMap::new();
    for (index, port) in container.ports.iter().flatten().enumerate() {
        if let Some(earlier_index) = index_by_port.insert(port_key(port), index) {
            warnings.push(format!(
                "{}: duplicate port definition with {}",
                ports_at.index(index).path(),
                ports_at.index(earlier_index).path()
            ));
        }
    }
}

/// Warns about memory such as `100m`, whose suffix means thousandths of a byte and not megabytes.
fn warn_about_fractional_memory(container: &Container, at: &FieldPath, warnings: &mut Vec<String>) {
    let Some(resources) = &container.resources else {
        return;
    };
    for (field, amounts) in [
        ("limits", &resources.limits),
        ("requests", &resources.requests),
    ] {
        let memory = amounts.as_ref().and_then(|amounts| amounts.get("memory"));
        if let Some(Quantity(text)) = memory
            && text.ends_with('m')
        {
            let path = at.child("resources").child(field).key("memory").path();
            warnings.push(format!(
                "{path}: fractional byte value {text:?} is invalid, must be an integer"
            ));
        }
    }
}

/// Warns about a capability whose name starts with `CAP_`. Caravel and CRI-O strip that prefix and
/// apply the capability, whereas containerd ignores the entry. An admission policy that lists
/// forbidden capabilities may also miss the prefixed name.
fn prefixed_capability(container: &Container, at: &FieldPath) -> Option<String> {
    let capabilities = container.security_context.as_ref()?.capabilities.as_ref()?;
    let mut names = capabilities.add.iter().chain(&capabilities.drop).flatten();
    let name = names.find(|name| {
        name.get(..4)
            .is_some_and(|start| start.eq_ignore_ascii_case("CAP_"))
    })?;
    Some(format!(
        "{}: write {name:?} without the prefix CAP_: it takes effect on Caravel's nodes, but not under containerd",
        at.child("securityContext").child("capabilities").path()
    ))
}

fn port_key(port: &ContainerPort) -> (i32, &str) {
    (
        port.container_port,
        port.protocol.as_deref().unwrap_or_default(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn questionable_fields_cause_warnings() {
        for (spec, want) in [
            (json!({"containers": [{"name": "a"}]}), None),
            (
                json!({"containers": [{"securityContext": {"capabilities": {"add": ["CHOWN", "cap_bpf"]}}}]}),
                Some(
                    "spec.containers[0].securityContext.capabilities: write \"cap_bpf\" without the prefix CAP_: it takes effect on Caravel's nodes, but not under containerd",
                ),
            ),
            (
                json!({"containers": [{"name": "a", "env": [{"name": "X"}, {"name": "Y"}, {"name": "X"}]}]}),
                Some(
                    "spec.containers[0].env[2]: hides previous definition of \"X\", which may be dropped when using apply",
                ),
            ),
            (
                json!({"containers": [], "nodeSelector": {"beta.kubernetes.io/os": "linux"}}),
                Some(
                    "spec.nodeSelector[beta.kubernetes.io/os]: deprecated since v1.14; use \"kubernetes.io/os\" instead",
                ),
            ),
            (
                json!({"containers": [{"name": "a", "ports": [{"containerPort": 80}, {"containerPort": 80}]}]}),
                Some(
                    "spec.containers[0].ports[1]: duplicate port definition with spec.containers[0].ports[0]",
                ),
            ),
            (
                json!({"containers": [{"name": "a", "resources": {"limits": {"memory": "100m"}}}]}),
                Some(
                    "spec.containers[0].resources.limits[memory]: fractional byte value \"100m\" is invalid, must be an integer",
                ),
            ),
        ] {
            let spec: PodSpec = serde_json::from_value(spec).unwrap();
            assert_eq!(
                of_spec(&spec, &FieldPath::Root.child("spec")),
                Vec::from_iter(want.map(str::to_owned))
            );
        }
    }
}
