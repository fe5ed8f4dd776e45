//! Keeps a pod from starting without a feature that it depends on.
//!
//! The pod stays Pending, with the reason in its status. If it failed, its controller would create replacements endlessly.

use caravel_pod::apparmor::{Profile, of_container};
use caravel_pod::{spec, unsupported, volumes};
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::container::apparmor::DISABLED;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Unsupported {
    #[error("Caravel does not support {0}, and does not run the pod without it")]
    Feature(String),
    #[error("{DISABLED}")]
    AppArmor,
}

pub(crate) fn admit(pod: &Pod, has_apparmor: bool) -> Result<(), Unsupported> {
    // A pod that an earlier release started with the field ignored also starts after a reboot.
    let statuses = pod
        .status
        .iter()
        .flat_map(|status| &status.container_statuses);
    if statuses
        .flatten()
        .any(|status| status.container_id.is_some())
    {
        return Ok(());
    }
    if let Some(feature) = unsupported::of_pod(&volumes::restrict(pod, volumes::used(pod))) {
        return Err(Unsupported::Feature(feature.to_string()));
    }
    let mut containers = pod.spec.iter().flat_map(spec::containers);
    containers.try_for_each(|container| can_confine(pod, container, has_apparmor))
}

/// Checks an ephemeral container, which is added after its pod was admitted. Any other container passes.
pub(crate) fn admit_ephemeral(
    pod: &Pod,
    container: &Container,
    has_apparmor: bool,
) -> Result<(), Unsupported> {
    let ephemeral = pod.spec.iter().flat_map(|spec| &spec.ephemeral_containers);
    match ephemeral
        .flatten()
        .any(|declared| declared.name == container.name)
    {
        true => can_confine(pod, container, has_apparmor),
        false => Ok(()),
    }
}

fn can_confine(pod: &Pod, container: &Container, has_apparmor: bool) -> Result<(), Unsupported> {
    match of_container(pod, container) {
        Some(Profile::Localhost(_)) if !has_apparmor => Err(Unsupported::AppArmor),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_pod_runs_unless_it_depends_on_what_is_missing() {
        let profile = |kind: &str| json!({"securityContext": {"appArmorProfile": {"type": kind}}});
        let with = |kind| json!({"containers": [profile(kind)]});
        let certificate = |mounted: &str| {
            let volume = json!({"name": "v", "projected": {"sources": [{"podCertificate": {}}]}});
            json!({"volumes": [volume], "containers": [{"volumeMounts": [{"name": mounted}]}]})
        };
        for (spec, ran, has_apparmor, runs) in [
            (with("RuntimeDefault"), false, false, true),
            (with("Localhost"), false, false, false),
            (with("Localhost"), false, true, true),
            (with("Localhost"), true, false, true),
            (certificate("v"), false, true, false),
            (certificate("other"), false, true, true),
        ] {
            let status =
                json!({"containerStatuses": [{"containerID": ran.then_some("caravel://1")}]});
            let pod = serde_json::from_value(json!({"spec": spec, "status": status})).unwrap();
            assert_eq!(admit(&pod, has_apparmor).is_ok(), runs, "{spec} {ran}");
        }
        let container = serde_json::from_value(profile("Localhost")).unwrap();
        let pod = serde_json::from_value(json!({"spec": {"ephemeralContainers": [{}]}})).unwrap();
        assert!(admit_ephemeral(&pod, &container, false).is_err());
        assert!(admit_ephemeral(&Pod::default(), &container, false).is_ok());
    }
}
