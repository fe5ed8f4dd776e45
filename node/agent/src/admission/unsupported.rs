//! Keeps a pod from starting if it depends on a feature that this node lacks, such as a
//! `podCertificate` volume or an AppArmor profile.
//!
//! The pod stays Pending, with the reason in its status. If it were marked Failed instead, its
//! controller would create replacements endlessly.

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
    // A pod that has already run always passes. An earlier release may have started it and ignored
    // the unsupported feature, and the pod must still come back after a reboot.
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
    // Check a copy of the pod without the volumes that no container uses.
    if let Some(feature) = unsupported::of_pod(&volumes::restrict(pod, volumes::used(pod))) {
        return Err(Unsupported::Feature(feature.to_string()));
    }
    let mut containers = pod.spec.iter().flat_map(spec::containers);
    containers.try_for_each(|container| check_apparmor(pod, container, has_apparmor))
}

/// Checks an ephemeral container, which is added after its pod was admitted. For a container
/// that is not ephemeral, this always succeeds.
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
        true => check_apparmor(pod, container, has_apparmor),
        false => Ok(()),
    }
}

/// Fails if the container asks for a `Localhost` AppArmor profile, and the host has no AppArmor.
fn check_apparmor(pod: &Pod, container: &Container, has_apparmor: bool) -> Result<(), Unsupported> {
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
    fn a_pod_runs_unless_it_needs_a_missing_feature() {
        let profile = |kind: &str| json!({"securityContext": {"appArmorProfile": {"type": kind}}});
        let with_profile = |kind| json!({"containers": [profile(kind)]});
        // A pod with the `podCertificate` volume `v`, whose container mounts the volume `mounted`.
        let certificate = |mounted: &str| {
            let volume = json!({"name": "v", "projected": {"sources": [{"podCertificate": {}}]}});
            json!({"volumes": [volume], "containers": [{"volumeMounts": [{"name": mounted}]}]})
        };
        for (spec, has_run, has_apparmor, is_admitted) in [
            (with_profile("RuntimeDefault"), false, false, true),
            // A `Localhost` profile needs AppArmor, unless the pod has already run.
            (with_profile("Localhost"), false, false, false),
            (with_profile("Localhost"), false, true, true),
            (with_profile("Localhost"), true, false, true),
            // An unsupported volume matters only if it is mounted.
            (certificate("v"), false, true, false),
            (certificate("other"), false, true, true),
        ] {
            let status =
                json!({"containerStatuses": [{"containerID": has_run.then_some("caravel://1")}]});
            let pod = serde_json::from_value(json!({"spec": spec, "status": status})).unwrap();
            assert_eq!(
                admit(&pod, has_apparmor).is_ok(),
                is_admitted,
                "{spec} {has_run}"
            );
        }
        let container = serde_json::from_value(profile("Localhost")).unwrap();
        let pod = serde_json::from_value(json!({"spec": {"ephemeralContainers": [{}]}})).unwrap();
        assert!(admit_ephemeral(&pod, &container, false).is_err());
        assert!(admit_ephemeral(&Pod::default(), &container, false).is_ok());
    }
}
