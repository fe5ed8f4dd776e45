//! Keeps a pod from starting without a feature that it depends on.
//!
//! The pod stays Pending and says why. Failing it would make its controller create replacements without end.

use caravel_pod::unsupported;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};

pub(crate) fn admit(pod: &Pod) -> Result<(), String> {
    // A pod that an earlier release started with the field ignored also starts after a reboot, but never as the host's users.
    let mut statuses = pod
        .status
        .iter()
        .flat_map(|it| it.container_statuses.iter().flatten());
    let ran = statuses.any(|it| it.container_id.is_some());
    let host_users = pod.spec.as_ref().and_then(|spec| spec.host_users);
    refusal(unsupported::of_pod(pod).filter(|_| !ran || host_users == Some(false)))
}

/// An ephemeral container is added after its pod was admitted.
pub(crate) fn admit_ephemeral(spec: &PodSpec, container: &Container) -> Result<(), String> {
    let mut ephemeral = spec.ephemeral_containers.iter().flatten();
    let is_ephemeral = ephemeral.any(|it| it.name == container.name);
    refusal(unsupported::of_container(container).filter(|_| is_ephemeral))
}

fn refusal(feature: Option<&str>) -> Result<(), String> {
    feature.map_or(Ok(()), |feature| {
        Err(format!(
            "Caravel does not support {feature}, and does not run the pod without it"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_pod_runs_unless_it_depends_on_what_is_missing() {
        let profile = |kind: &str| json!({"securityContext": {"appArmorProfile": {"type": kind}}});
        for (spec, ran, runs) in [
            (profile("RuntimeDefault"), false, true),
            (profile("Localhost"), false, false),
            (profile("Localhost"), true, true),
            (json!({"hostUsers": false}), true, false),
        ] {
            let status =
                json!({"containerStatuses": [{"containerID": ran.then_some("caravel://1")}]});
            let pod = serde_json::from_value(json!({"spec": spec, "status": status})).unwrap();
            assert_eq!(admit(&pod).is_ok(), runs, "{spec} {ran}");
        }
        let container = serde_json::from_value(profile("Localhost")).unwrap();
        let spec = serde_json::from_value(json!({"ephemeralContainers": [{}]})).unwrap();
        assert!(admit_ephemeral(&spec, &container).is_err());
        assert!(admit_ephemeral(&PodSpec::default(), &container).is_ok());
    }
}
