//! Builds the field `info` of a verbose CRI status of a container or a sandbox. The CRI does not
//! define that field's content. Tools expect the keys that containerd writes, so this file uses the
//! same keys.

use std::collections::BTreeMap;

use caravel_kubelet::cri;
use caravel_runtime::User;
use serde_json::{Value, json};

use crate::container::Container;
use crate::sandbox::Sandbox;

const RUNTIME_TYPE: &str = "caravel";

/// Builds the CRI's `info` map, whose only entry is the JSON text of `info`.
pub(crate) fn wrap(info: &Value) -> BTreeMap<String, String> {
    BTreeMap::from([("info".to_owned(), info.to_string())])
}

fn namespace_options(options: cri::NamespaceOptions) -> Value {
    json!({"network": options.network, "pid": options.pid, "ipc": options.ipc})
}

fn annotations(sandbox: &Sandbox, kind: &str) -> Value {
    json!({
        "io.kubernetes.cri.container-type": kind,
        "io.kubernetes.cri.sandbox-id": sandbox.id,
        "io.kubernetes.cri.sandbox-name": sandbox.name,
        "io.kubernetes.cri.sandbox-namespace": sandbox.namespace,
        "io.kubernetes.cri.sandbox-uid": sandbox.uid,
    })
}

/// A container's `info`. `bundle` is its OCI `config.json`, which no longer exists after a reboot.
pub fn of_container(
    container: &Container,
    bundle: Option<&[u8]>,
    user: Option<&User>,
) -> BTreeMap<String, String> {
    let bundle = bundle.and_then(|bytes| serde_json::from_slice(bytes).ok());
    let mut runtime_spec: serde_json::Map<String, Value> = bundle.unwrap_or_default();
    let mut annotations = annotations(&container.sandbox, "container");
    annotations["io.kubernetes.cri.container-name"] = json!(container.name);
    annotations["io.kubernetes.cri.image-name"] = json!(container.image_name);
    runtime_spec.insert("annotations".into(), annotations);
    wrap(&json!({
        "sandboxID": container.sandbox.id,
        "pid": container.pid().unwrap_or(0),
        "removing": false,
        "snapshotKey": container.id(),
        "snapshotter": "overlayfs",
        "runtimeType": RUNTIME_TYPE,
        "config": container_config(container, user),
        "runtimeSpec": runtime_spec,
    }))
}

/// The `ContainerConfig` that a kubelet would have sent, as Go's `encoding/json` writes it.
fn container_config(container: &Container, user: Option<&User>) -> Value {
    let spec = &container.spec;
    // `declared` is the container's entry in the pod's spec, if the pod is known.
    let declared = container.declared.as_ref();
    let envs = (spec.env.iter()).map(|(key, value)| json!({"key": key, "value": value}));
    let mounts = container.mounts().into_iter().map(|mount| {
        json!({
            "container_path": mount.container_path,
            "host_path": mount.host_path,
            "readonly": mount.readonly,
            "propagation": mount.propagation,
        })
    });
    let resources = container.resources();
    json!({
        "metadata": {"name": container.name, "attempt": container.attempt},
        "image": {"image": container.image_id, "user_specified_image": container.image_asked},
        "command": declared.and_then(|declared| declared.command.as_ref()),
        "args": declared.and_then(|declared| declared.args.as_ref()),
        "working_dir": spec.cwd.as_ref().map(|path| path.to_string_lossy()),
        "envs": Vec::from_iter(envs),
        "mounts": Vec::from_iter(mounts),
        "labels": container.labels(),
        "annotations": container.annotations(),
        "log_path": format!("{}/{}.log", container.name, container.attempt),
        "stdin": spec.stdin,
        "stdin_once": spec.stdin_once,
        "tty": spec.tty,
        "linux": {
            "resources": {
                "cpu_period": resources.cpu_period,
                "cpu_quota": resources.cpu_quota,
                "cpu_shares": resources.cpu_shares,
                "memory_limit_in_bytes": resources.memory_limit_in_bytes,
                "oom_score_adj": resources.oom_score_adj,
            },
            "security_context": {
                "privileged": spec.security.privileged,
                "capabilities": {
                    "add_capabilities": spec.security.add_capabilities,
                    "drop_capabilities": spec.security.drop_capabilities,
                },
                "namespace_options": namespace_options(container.sandbox.namespaces()),
                "run_as_user": user.map(|user| json!({"value": user.uid})),
                "run_as_group": user.map(|user| json!({"value": user.gid})),
                "readonly_rootfs": spec.security.read_only_root,
                "no_new_privs": spec.security.no_new_privileges,
            },
        },
    })
}

/// A sandbox's `info`. Only a pod with a shared PID namespace has a pause process. For any other
/// pod, `pid` is that of a running container, which is in the same network namespace.
pub fn of_sandbox<'a>(
    sandbox: &Sandbox,
    mut containers: impl Iterator<Item = &'a Container>,
    log_directory: &str,
) -> BTreeMap<String, String> {
    // This is the container runtime's sandbox. It is absent if only containers from before a reboot
    // are left.
    let runtime = sandbox.runtime.as_ref();
    let pause = runtime.and_then(|runtime| Some(runtime.pause?.pid));
    let pid = pause.or_else(|| containers.find_map(Container::pid));
    let paths = runtime.into_iter().flat_map(|runtime| {
        [
            ("network", &runtime.netns),
            ("ipc", &runtime.ipc),
            ("uts", &runtime.uts),
            ("pid", &runtime.pid),
        ]
    });
    let namespaces = paths.filter_map(|(kind, path)| {
        Some(json!({"type": kind, "path": path.as_ref()?.to_string_lossy()}))
    });
    let hostname = runtime.map(|runtime| &runtime.spec.hostname);
    let cgroup = runtime.map(|runtime| &runtime.cgroup);
    wrap(&json!({
        "pid": pid.unwrap_or(0),
        "processStatus": if runtime.is_some() { "running" } else { "deleted" },
        "netNamespaceClosed": runtime.is_none(),
        "runtimeType": RUNTIME_TYPE,
        "config": {
            "metadata": {"name": sandbox.name, "uid": sandbox.uid, "namespace": sandbox.namespace},
            "hostname": hostname,
            "log_directory": log_directory,
            "labels": sandbox.labels(),
            "annotations": sandbox.annotations(),
            "linux": {
                "cgroup_parent": cgroup,
                "sysctls": runtime.map(|runtime| &runtime.spec.sysctls),
                "security_context": {"namespace_options": namespace_options(sandbox.namespaces())},
            },
        },
        "runtimeSpec": {
            "hostname": hostname,
            "annotations": annotations(sandbox, "sandbox"),
            "linux": {"cgroupsPath": cgroup, "namespaces": Vec::from_iter(namespaces)},
        },
    }))
}
