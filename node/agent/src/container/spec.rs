//! Builds the runtime's sandbox and container specs from a Pod and its image. It does no I/O: the
//! caller has already bind-mounted the subPaths.
//!
//! Follows generateContainerConfig of pkg/kubelet/kuberuntime, and the way that CRI runtimes interpret its result.

use std::collections::BTreeMap;
use std::path::PathBuf;

use caravel_api::ObjectMetaExt;
use caravel_images::{Image, ImageConfig};
use caravel_pod::spec::BIND_MOUNT_OPTIONS;
use caravel_runtime::{
    ContainerSpec, LogSpec, Mount, Propagation, SandboxSpec, Seccomp, Security, UserSpec,
};
use k8s_openapi::api::core::v1::{
    Container, PersistentVolumeClaimVolumeSource, Pod, PodSpec, SeccompProfile, Volume, VolumeMount,
};

use crate::config::sysctls::normalize_name;
use crate::container::env::Environment;
use crate::container::expand::expand_all;
use crate::container::label;
use crate::container::non_root;
use crate::container::qos;

/// Why a spec cannot be built. `reason` becomes the container's waiting reason.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct SpecError {
    pub reason: &'static str,
    pub message: String,
}

impl SpecError {
    pub fn create(cause: impl std::fmt::Display) -> Self {
        Self {
            reason: "CreateContainerError",
            message: cause.to_string(),
        }
    }

    pub fn config(cause: impl std::fmt::Display) -> Self {
        Self {
            reason: "CreateContainerConfigError",
            message: cause.to_string(),
        }
    }
}

/// The inputs of a container's spec other than the Pod.
pub(crate) struct SpecInputs<'a> {
    pub id: String,
    pub restart_count: u32,
    /// This count determines the CrashLoopBackOff delay.
    pub consecutive_restarts: u32,
    pub image: &'a Image,
    pub env: Environment,
    /// The host path of each of the container's volume mounts, in the same order, with subPaths resolved.
    pub sources: Vec<PathBuf>,
    /// The host path and the container path of the pod's `/etc/hosts`, `/etc/resolv.conf` and `/etc/hostname`.
    pub files: Vec<(PathBuf, &'static str)>,
    /// The host path of the termination message file.
    pub termination: PathBuf,
    pub log: PathBuf,
    pub machine_memory: i64,
    pub seccomp_root: PathBuf,
}

pub(crate) fn sandbox(pod: &Pod, hostname: String) -> SandboxSpec {
    let empty_spec = PodSpec::default();
    let spec = pod.spec.as_ref().unwrap_or(&empty_spec);
    let sysctls = spec
        .security_context
        .as_ref()
        .and_then(|context| context.sysctls.as_ref());
    SandboxSpec {
        pod_uid: pod.metadata.uid().to_owned(),
        labels: pod_labels(pod),
        hostname,
        host_network: spec.host_network == Some(true),
        host_ipc: spec.host_ipc == Some(true),
        host_pid: spec.host_pid == Some(true),
        share_pid: spec.share_process_namespace == Some(true),
        sysctls: sysctls
            .into_iter()
            .flatten()
            .map(|sysctl| (normalize_name(&sysctl.name), sysctl.value.clone()))
            .collect(),
        qos: qos::qos(spec),
        // The cgroup settings of the whole pod.
        resources: qos::pod(spec),
        shm_size: None,
        own_users: spec.host_users == Some(false),
        runtime: None,
    }
}

fn pod_labels(pod: &Pod) -> BTreeMap<String, String> {
    let meta = &pod.metadata;
    [
        (label::NAMESPACE, &meta.namespace),
        (label::POD, &meta.name),
    ]
    .into_iter()
    .map(|(k, v)| (k.to_owned(), v.clone().unwrap_or_default()))
    .collect()
}

pub(crate) fn container(
    pod: &Pod,
    container: &Container,
    inputs: SpecInputs<'_>,
) -> Result<ContainerSpec, SpecError> {
    let empty_spec = PodSpec::default();
    let spec = pod.spec.as_ref().unwrap_or(&empty_spec);
    let image = &inputs.image.config;
    let args = command_line(container, image, &inputs.env)?;
    let user = user(spec, container, image.user.clone());
    if let Some(message) = non_root::violation(pod, container, &user) {
        return Err(SpecError::config(message));
    }
    let labels = container_labels(pod, container, &inputs);
    let (env, binary_env) = environment(image, inputs.env);
    let cwd = container
        .working_dir
        .clone()
        .filter(|path| !path.is_empty())
        .or_else(|| Some(image.working_dir.clone()).filter(|path| !path.is_empty()));
    let security = security(spec, container, &inputs.seccomp_root);
    let mut mounts = volume_mounts(spec, container, &inputs.sources)?;
    let taken = |path: &str, all: &[Mount]| {
        let path = absolute(path);
        all.iter().any(|mount| mount.target == path)
    };

    for (source, target) in inputs.files {
        if !taken(target, &mounts) {
            // This matches upstream. The kubelet mounts /etc/hosts writable, and containerd mounts
            // the other files read-only if the root file system is read-only.
            let read_only = security.read_only_root && target != "/etc/hosts";
            mounts.push(Mount::bind(source, target, read_only));
        }
    }
    let message_path = container
        .termination_message_path
        .as_deref()
        .unwrap_or("/dev/termination-log");
    if !message_path.is_empty() && !taken(message_path, &mounts) {
        mounts.push(Mount::bind(
            inputs.termination,
            absolute(message_path),
            false,
        ));
    }
    Ok(ContainerSpec {
        id: inputs.id,
        pod_uid: pod.metadata.uid().to_owned(),
        labels,
        // The lower directories of the container's overlay file system.
        lower: inputs.image.layers.clone(),
        args,
        env,
        binary_env,
        cwd: cwd.map(PathBuf::from),
        user,
        mounts,
        // The image's `VOLUME`s are writable even if the root file system is read-only.
        writable: image.volumes.clone(),
        resources: qos::container(container),
        oom_score_adj: Some(qos::oom_score(spec, container, inputs.machine_memory)),
        security,
        tty: container.tty == Some(true),
        stdin: container.stdin == Some(true),
        stdin_once: container.stdin_once == Some(true),
        log: LogSpec {
            path: Some(inputs.log),
            ..LogSpec::default()
        },
        ..ContainerSpec::default()
    })
}

fn command_line(
    container: &Container,
    image: &ImageConfig,
    env: &Environment,
) -> Result<Vec<String>, SpecError> {
    let expanded = |field, list: &Option<Vec<String>>| {
        let value = |name: &str| env.get(name).map(Vec::as_slice);
        expand_all(field, list.as_deref().unwrap_or_default(), value).map_err(SpecError::config)
    };
    let command = expanded("command", &container.command)?;
    let args = expanded("args", &container.args)?;
    // `command` replaces the image's ENTRYPOINT and CMD. `args` alone replaces only CMD.
    let args: Vec<String> = match (command.is_empty(), args.is_empty()) {
        (false, _) => command.into_iter().chain(args).collect(),
        (true, false) => image.entrypoint.iter().cloned().chain(args).collect(),
        (true, true) => image.entrypoint.iter().chain(&image.cmd).cloned().collect(),
    };
    if args.is_empty() {
        return Err(SpecError {
            reason: "CreateContainerError",
            message: "no command specified".into(),
        });
    }
    Ok(args)
}

type Variables<T> = Vec<(String, T)>;

/// Merges the container's `own` variables over the image's. Returns those that are UTF-8, and the rest.
fn environment(image: &ImageConfig, own: Environment) -> (Variables<String>, Variables<Vec<u8>>) {
    let mut env: Vec<(String, String)> = Vec::new();
    for pair in &image.env {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        if !own.contains_key(name) {
            env.push((name.to_owned(), value.to_owned()));
        }
    }
    if !env.iter().any(|(name, _)| name == "PATH") && !own.contains_key("PATH") {
        env.push((
            "PATH".into(),
            "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin".into(),
        ));
    }
    // The runtime sets HOSTNAME to the sandbox's host name. The image's value is that of the machine that built it.
    env.retain(|(name, _)| name != "HOSTNAME");
    let mut binary_env = Vec::new();
    for (name, value) in own {
        match String::from_utf8(value) {
            Ok(text) => env.push((name, text)),
            Err(error) => binary_env.push((name, error.into_bytes())),
        }
    }
    (env, binary_env)
}

fn container_labels(
    pod: &Pod,
    container: &Container,
    inputs: &SpecInputs<'_>,
) -> BTreeMap<String, String> {
    let mut labels = pod_labels(pod);
    let signal = container
        .lifecycle
        .as_ref()
        .and_then(|lifecycle| lifecycle.stop_signal.clone())
        .or_else(|| inputs.image.config.stop_signal.clone());
    for (name, value) in [
        (label::CONTAINER, container.name.clone()),
        (label::RESTART_COUNT, inputs.restart_count.to_string()),
        (
            label::CONSECUTIVE_RESTARTS,
            inputs.consecutive_restarts.to_string(),
        ),
        (label::IMAGE, status_image_name(inputs.image, container)),
        (label::IMAGE_ID, image_id(inputs.image)),
        (
            label::REQUESTED_IMAGE,
            container.image.clone().unwrap_or_default(),
        ),
        (label::STOP_SIGNAL, signal.unwrap_or_default()),
        (
            label::TERMINATION,
            inputs.termination.to_string_lossy().into_owned(),
        ),
    ] {
        labels.insert(name.to_owned(), value);
    }
    labels
}

fn volume_mounts(
    spec: &PodSpec,
    container: &Container,
    sources: &[PathBuf],
) -> Result<Vec<Mount>, SpecError> {
    let mounts = container.volume_mounts.iter().flatten();
    let mut options = mounts
        .clone()
        .flat_map(|mount| &mount.bind_mount_options)
        .flatten();
    if let Some(unknown) = options.find(|option| !BIND_MOUNT_OPTIONS.contains(&option.as_str())) {
        return Err(SpecError::config(format!(
            "unknown value {unknown:.40?} in bindMountOptions"
        )));
    }
    Ok(mounts
        .zip(sources)
        .map(|(mount, source)| volume_mount(spec, mount, source.clone()))
        .collect())
}

/// Whether the volume is read-only regardless of the mount's `readOnly`. Files that the node
/// writes, such as a ConfigMap's, are read-only because the next update would discard changes.
fn is_always_read_only(spec: &PodSpec, volume: &str) -> bool {
    let mut volumes = spec.volumes.iter().flatten();
    let is_read_only = |claim: &PersistentVolumeClaimVolumeSource| claim.read_only == Some(true);
    volumes.any(|source| {
        source.name == volume
            && (has_written_files(source)
                || source.image.is_some()
                || source
                    .csi
                    .as_ref()
                    .is_some_and(|csi| csi.read_only == Some(true))
                || source
                    .persistent_volume_claim
                    .as_ref()
                    .is_some_and(is_read_only))
    })
}

/// The cgroup permissions for a raw block volume: read only, or read, write and mknod.
pub(crate) fn device_permissions(pod: &Pod, volume: &str) -> &'static str {
    match pod
        .spec
        .as_ref()
        .is_some_and(|spec| is_always_read_only(spec, volume))
    {
        true => "r",
        false => "rwm",
    }
}

/// Normalizes a container path, which the API allows to be relative. A relative path starts at the root, and `..` cannot leave the root.
pub(crate) fn absolute(path: &str) -> PathBuf {
    let mut clean = PathBuf::from("/");
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(clean.pop()),
            name => clean.push(name),
        }
    }
    clean
}

/// Whether the node writes the volume's files from API objects.
fn has_written_files(volume: &Volume) -> bool {
    volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.downward_api.is_some()
        || volume.projected.is_some()
}

fn outlives_the_pod(volume: &Volume) -> bool {
    volume.host_path.is_some()
        || volume.persistent_volume_claim.is_some()
        || volume.nfs.is_some()
        || volume.csi.is_some()
        || volume.image.is_some()
}

fn volume_mount(spec: &PodSpec, mount: &VolumeMount, source: PathBuf) -> Mount {
    let mut volumes = spec.volumes.iter().flatten();
    Mount {
        source,
        target: absolute(&mount.mount_path),
        // The runtime creates no mount points inside a read-only source that is foreign to the pod.
        foreign: volumes.any(|volume| volume.name == mount.name && outlives_the_pod(volume)),
        read_only: mount.read_only == Some(true) || is_always_read_only(spec, &mount.name),
        options: mount.bind_mount_options.clone().unwrap_or_default(),
        recursive_read_only: matches!(
            mount.recursive_read_only.as_deref(),
            Some("Enabled" | "IfPossible")
        ),
        propagation: match mount.mount_propagation.as_deref() {
            Some("HostToContainer") => Propagation::HostToContainer,
            Some("Bidirectional") => Propagation::Bidirectional,
            _ => Propagation::Private,
        },
    }
}

/// `image` is the `USER` of the container's image.
fn user(spec: &PodSpec, container: &Container, image: String) -> UserSpec {
    let (own, pod) = (
        container.security_context.as_ref(),
        spec.security_context.as_ref(),
    );
    let id = |value: Option<i64>| value.and_then(|id| u32::try_from(id).ok());
    let groups = pod
        .and_then(|context| context.supplemental_groups.as_ref())
        .into_iter()
        .flatten()
        .copied()
        .chain(pod.and_then(|context| context.fs_group));
    UserSpec {
        image,
        uid: id(own
            .and_then(|context| context.run_as_user)
            .or_else(|| pod.and_then(|context| context.run_as_user))),
        gid: id(own
            .and_then(|context| context.run_as_group)
            .or_else(|| pod.and_then(|context| context.run_as_group))),
        supplemental: groups.filter_map(|gid| u32::try_from(gid).ok()).collect(),
        strict_groups: pod.and_then(|context| context.supplemental_groups_policy.as_deref())
            == Some("Strict"),
    }
}

fn security(spec: &PodSpec, container: &Container, seccomp_root: &std::path::Path) -> Security {
    let own = container.security_context.as_ref();
    let capabilities = own.and_then(|context| context.capabilities.as_ref());
    let profile = own
        .and_then(|context| context.seccomp_profile.as_ref())
        .or_else(|| {
            spec.security_context
                .as_ref()
                .and_then(|context| context.seccomp_profile.as_ref())
        });
    let privileged = own.and_then(|context| context.privileged) == Some(true);
    Security {
        privileged,
        add_capabilities: capabilities
            .and_then(|wanted| wanted.add.clone())
            .unwrap_or_default(),
        drop_capabilities: capabilities
            .and_then(|wanted| wanted.drop.clone())
            .unwrap_or_default(),
        no_new_privileges: own.and_then(|context| context.allow_privilege_escalation)
            == Some(false),
        read_only_root: own.and_then(|context| context.read_only_root_filesystem) == Some(true),
        seccomp: if privileged {
            Seccomp::Unconfined
        } else {
            seccomp(profile, seccomp_root)
        },
        unmasked_proc: own.and_then(|context| context.proc_mount.as_deref()) == Some("Unmasked"),
        apparmor: None,
    }
}

fn seccomp(profile: Option<&SeccompProfile>, root: &std::path::Path) -> Seccomp {
    match profile.map(|profile| profile.type_.as_str()) {
        Some("RuntimeDefault") => Seccomp::RuntimeDefault,
        Some("Localhost") => Seccomp::Localhost(
            root.join(
                profile
                    .and_then(|profile| profile.localhost_profile.as_deref())
                    .unwrap_or_default(),
            ),
        ),
        _ => Seccomp::Unconfined,
    }
}

/// The image name for the container's status: the normalized form of the name in the spec.
fn status_image_name(image: &Image, container: &Container) -> String {
    let requested = container.image.as_deref().unwrap_or_default();
    match caravel_images::Reference::parse(requested) {
        Ok(name) => name.to_string(),
        Err(_) => image
            .references
            .first()
            .cloned()
            .unwrap_or_else(|| requested.to_owned()),
    }
}

fn image_id(image: &Image) -> String {
    image
        .references
        .iter()
        .find(|name| name.contains('@'))
        .cloned()
        .unwrap_or_else(|| image.id.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_that_the_node_writes_are_read_only() {
        let spec: PodSpec =
            serde_json::from_value(serde_json::json!({"containers": [], "volumes": [
            {"name": "a", "configMap": {"name": "x"}}, {"name": "b", "secret": {"secretName": "x"}},
            {"name": "c", "downwardAPI": {}}, {"name": "d", "projected": {}},
            {"name": "e", "emptyDir": {}}, {"name": "f", "hostPath": {"path": "/x"}}]}))
            .unwrap();
        for (name, requested_read_only, read_only) in [
            ("a", false, true),
            ("b", false, true),
            ("c", false, true),
            ("d", false, true),
            ("e", false, false),
            ("e", true, true),
            ("f", false, false),
        ] {
            let mount = VolumeMount {
                name: name.into(),
                mount_path: "/v".into(),
                read_only: Some(requested_read_only),
                ..VolumeMount::default()
            };
            let built = volume_mount(&spec, &mount, "/source".into());
            assert_eq!(built.read_only, read_only, "{name}");
        }
    }

    #[test]
    fn mount_paths_are_absolute_and_clean() {
        for (path, want) in [
            ("a/b/", "/a/b"),
            ("//a/./b/../c", "/a/c"),
            ("../../a", "/a"),
        ] {
            assert_eq!(absolute(path).to_str(), Some(want));
        }
    }

    #[test]
    fn the_container_overrides_the_images_command_and_environment() {
        let image = Image {
            id: "sha256:x".into(),
            references: vec![],
            size: 0,
            config: caravel_images::ImageConfig {
                entrypoint: vec!["/entry".into()],
                cmd: vec!["cmd".into()],
                env: vec!["A=image".into(), "B=image".into()],
                working_dir: "/w".into(),
                ..Default::default()
            },
            layers: vec![],
        };
        for (spec, want) in [
            (r#"{"name":"c"}"#, "/entry cmd"),
            (r#"{"name":"c","args":["x","$(A)"]}"#, "/entry x pod"),
            (r#"{"name":"c","command":["run"]}"#, "run"),
            (
                r#"{"name":"c","command":["run"],"args":["$$(A)"]}"#,
                "run $(A)",
            ),
        ] {
            let pod: Pod = serde_json::from_str(
                r#"{"metadata":{"name":"p","namespace":"n","uid":"u"},"spec":{"containers":[]}}"#,
            )
            .unwrap();
            let inputs = SpecInputs {
                id: "i".into(),
                restart_count: 2,
                consecutive_restarts: 1,
                image: &image,
                env: [("A".to_owned(), b"pod".to_vec())].into_iter().collect(),
                sources: vec![],
                files: vec![],
                termination: "/t".into(),
                log: "/l".into(),
                machine_memory: 1 << 30,
                seccomp_root: "/s".into(),
            };
            let got = container(&pod, &serde_json::from_str(spec).unwrap(), inputs).unwrap();
            assert_eq!(got.args.join(" "), want);
            assert_eq!(
                got.env
                    .iter()
                    .filter(|(n, _)| n.len() == 1)
                    .map(|(n, v)| format!("{n}={v}"))
                    .collect::<Vec<_>>(),
                ["B=image", "A=pod"]
            );
            assert_eq!(got.cwd, Some("/w".into()));
            assert_eq!(got.labels[label::RESTART_COUNT], "2");
        }
    }
}
