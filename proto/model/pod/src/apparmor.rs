//! The AppArmor profile that a container asks for. Upstream: `GetProfile` of `pkg/security/apparmor`.

use k8s_openapi::api::core::v1::{AppArmorProfile, Container, Pod};

/// The prefix of the annotation that selects a profile. The container's name follows the prefix.
/// The annotation predates the `appArmorProfile` field.
pub const ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile<'a> {
    RuntimeDefault,
    Localhost(&'a str),
}

/// Returns the container's profile, or `None` if it is unconfined. The container's field takes
/// precedence, then the annotation for that container, then the pod's field.
pub fn of_container<'a>(pod: &'a Pod, container: &'a Container) -> Option<Profile<'a>> {
    let from_field = |profile: &'a AppArmorProfile| match profile.type_.as_str() {
        "RuntimeDefault" => Some(Profile::RuntimeDefault),
        "Localhost" => Some(Profile::Localhost(
            profile.localhost_profile.as_deref().unwrap_or_default(),
        )),
        _ => None,
    };
    if let Some(container_profile) =
        (container.security_context.as_ref()).and_then(|context| context.app_armor_profile.as_ref())
    {
        return from_field(container_profile);
    }
    let key = format!("{ANNOTATION}{}", container.name);
    match (pod.metadata.annotations.as_ref()).and_then(|annotations| annotations.get(&key)) {
        Some(text) if text == "runtime/default" => Some(Profile::RuntimeDefault),
        Some(text) => text.strip_prefix("localhost/").map(Profile::Localhost),
        None => from_field(
            pod.spec
                .as_ref()?
                .security_context
                .as_ref()?
                .app_armor_profile
                .as_ref()?,
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_most_specific_profile_wins() {
        let context = |kind: Option<&str>| json!({"appArmorProfile": kind.map(|name| json!({"type": name, "localhostProfile": "field"}))});
        for (container_profile, annotation, pod_profile, expected) in [
            (None, None, None, None),
            (
                None,
                None,
                Some("RuntimeDefault"),
                Some(Profile::RuntimeDefault),
            ),
            (
                None,
                Some("localhost/old"),
                Some("Localhost"),
                Some(Profile::Localhost("old")),
            ),
            (None, Some("unconfined"), Some("Localhost"), None),
            (Some("Unconfined"), Some("runtime/default"), None, None),
            (
                Some("Localhost"),
                None,
                Some("Unconfined"),
                Some(Profile::Localhost("field")),
            ),
        ] {
            let pod: Pod = serde_json::from_value(json!({
                "metadata": {"annotations": annotation.map(|profile| json!({format!("{ANNOTATION}c"): profile}))},
                "spec": {"securityContext": context(pod_profile), "containers": [{"name": "c", "securityContext": context(container_profile)}]},
            }))
            .unwrap();
            let container = &pod.spec.as_ref().unwrap().containers[0];
            assert_eq!(of_container(&pod, container), expected);
        }
    }
}
