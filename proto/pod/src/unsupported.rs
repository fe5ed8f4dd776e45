//! Features that Caravel lacks and that a pod must not run without: ignoring them would weaken its isolation or withhold
//! something that it asked for. The `blocks` rows of `control/registry/src/support.tsv` list the same fields.

use k8s_openapi::api::core::v1::{AppArmorProfile, Container, Pod, Volume};

/// Followed by a container's name, the older way to choose a profile.
pub const APPARMOR_ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";

const APPARMOR: &str = "AppArmor profiles (appArmorProfile: Localhost)";

/// The feature for which a node does not start this pod.
pub fn of_pod(pod: &Pod) -> Option<&'static str> {
    let spec = pod.spec.as_ref()?;
    let profile = spec
        .security_context
        .as_ref()
        .and_then(|it| it.app_armor_profile.as_ref());
    let mut annotations = pod.metadata.annotations.iter().flatten();
    let annotated = annotations.any(|(key, value)| {
        key.starts_with(APPARMOR_ANNOTATION) && value.starts_with("localhost/")
    });
    first([
        (
            spec.host_users == Some(false),
            "user namespaces (hostUsers: false)",
        ),
        (is_local(profile) || annotated, APPARMOR),
    ])
    .or_else(|| crate::spec::containers(spec).find_map(of_container))
    .or_else(|| spec.volumes.iter().flatten().find_map(of_volume))
}

/// As [`of_pod`], for one container: an ephemeral one comes after its pod has started.
pub fn of_container(container: &Container) -> Option<&'static str> {
    let profile = container
        .security_context
        .as_ref()
        .and_then(|it| it.app_armor_profile.as_ref());
    let mut sources = container
        .env
        .iter()
        .flatten()
        .filter_map(|it| it.value_from.as_ref());
    let mut mounts = container.volume_mounts.iter().flatten();
    first([
        (is_local(profile), APPARMOR),
        (
            sources.any(|it| it.file_key_ref.is_some()),
            "environment variables from files (fileKeyRef)",
        ),
        (
            mounts.any(|it| it.bind_mount_options.is_some()),
            "options of bind mounts (bindMountOptions)",
        ),
    ])
}

fn of_volume(volume: &Volume) -> Option<&'static str> {
    let dir = volume.empty_dir.as_ref();
    let medium = dir.and_then(|it| it.medium.as_deref()).unwrap_or_default();
    let sources = || {
        volume
            .projected
            .iter()
            .flat_map(|it| it.sources.iter().flatten())
    };
    first([
        (
            medium.starts_with("HugePages"),
            "huge pages (emptyDir.medium)",
        ),
        (
            dir.is_some_and(|it| it.mode.is_some()),
            "the mode of an emptyDir (emptyDir.mode)",
        ),
        (
            sources().any(|it| it.cluster_trust_bundle.is_some()),
            "trust bundles (clusterTrustBundle)",
        ),
        (
            sources().any(|it| it.pod_certificate.is_some()),
            "pod certificates (podCertificate)",
        ),
    ])
}

fn is_local(profile: Option<&AppArmorProfile>) -> bool {
    profile.is_some_and(|profile| profile.type_ == "Localhost")
}

fn first<const N: usize>(features: [(bool, &'static str); N]) -> Option<&'static str> {
    features
        .into_iter()
        .find_map(|(used, feature)| used.then_some(feature))
}
