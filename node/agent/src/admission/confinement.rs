//! Refuses pods that count on SELinux, which the runtime does not apply. Pure.

use caravel_pod::spec::containers;
use k8s_openapi::api::core::v1::{Pod, SELinuxOptions};

use super::Refusal;

const NOT_APPLIED: &str = "Cannot enforce SELinux: this node does not apply seLinuxOptions";

/// On a machine without SELinux its options mean nothing, as upstream.
pub(crate) fn admit(pod: &Pod, has_selinux: bool) -> Result<(), Refusal> {
    let of_pod = pod
        .spec
        .iter()
        .flat_map(|spec| &spec.security_context)
        .flat_map(|context| &context.se_linux_options);
    let own = pod
        .spec
        .iter()
        .flat_map(containers)
        .flat_map(|container| &container.security_context)
        .flat_map(|context| &context.se_linux_options);
    if has_selinux
        && of_pod
            .chain(own)
            .any(|options| *options != SELinuxOptions::default())
    {
        return Err(Refusal {
            reason: "SELinux".into(),
            message: NOT_APPLIED.into(),
        });
    }
    Ok(())
}

/// The same for a container, if it is an ephemeral one: those come after the pod was admitted.
pub(crate) fn admit_ephemeral(
    pod: &Pod,
    name: &str,
    has_selinux: bool,
) -> Result<(), &'static str> {
    let all = pod
        .spec
        .iter()
        .flat_map(|spec| spec.ephemeral_containers.iter().flatten());
    let mut options = all
        .filter(|own| own.name == name)
        .filter_map(|own| own.security_context.as_ref()?.se_linux_options.as_ref());
    match has_selinux && options.any(|options| *options != SELinuxOptions::default()) {
        true => Err(NOT_APPLIED),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use serde_json::json;

    #[test]
    fn confinement_that_would_be_missing_is_refused() {
        let labelled = json!({"spec": {"containers": [], "securityContext": {"seLinuxOptions": {"level": "s0"}}}});
        for (pod, has_selinux, reason) in [
            (labelled.clone(), true, Some("SELinux")),
            (labelled, false, None),
        ] {
            let refusal = admit(&serde_json::from_value(pod).unwrap(), has_selinux).err();
            assert_eq!(refusal.map(|refusal| refusal.reason).as_deref(), reason);
        }
    }
}
