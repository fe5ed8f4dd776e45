//! The applications that the simulated users deploy. An *application* (`app`) is the group of
//! manifests in `apps.yaml` that have the same name: one workload, and objects such as its Service.
//!
//! The manifests in `apps.yaml` are abbreviated. This module adds their labels, selectors and pod
//! defaults.

use std::sync::LazyLock;

use caravel_api::{ResourceType, kinds};
use serde_json::{Value, json};

use crate::invariants::objects::{Object, text};
use crate::workload::database;

/// The application that has a HorizontalPodAutoscaler.
pub const AUTOSCALED: &str = "elastic";
/// This image cannot be pulled.
pub const BROKEN_IMAGE: &str = "broken";
/// The NoExecute taint that the simulated users put on nodes.
pub const TAINT: &str = "example.com/maintenance";
/// The annotation with which a pod opts in to *fencing*: the pod is stopped if the node cannot
/// renew its Lease, so that the pod can safely be started elsewhere.
pub const FENCING: &str = "caravel.io/fencing";
/// How long pods tolerate any NoExecute taint.
pub const TOLERATION_SECONDS: u64 = 30;

const WORKLOADS: [&str; 5] = ["Deployment", "StatefulSet", "DaemonSet", "Job", "CronJob"];

static MANIFESTS: LazyLock<Vec<Object>> = LazyLock::new(|| {
    let manifests: Vec<Value> =
        caravel_yaml::from_str(include_str!("apps.yaml")).expect("apps.yaml is a list");
    manifests.into_iter().map(complete).collect()
});

pub fn manifests(app: &str) -> impl Iterator<Item = &'static Object> {
    MANIFESTS.iter().filter(move |object| object.name() == app)
}

pub fn workloads() -> impl Iterator<Item = &'static Object> {
    MANIFESTS
        .iter()
        .filter(|object| WORKLOADS.contains(&object.kind()))
}

pub fn workload(app: &str) -> &'static Object {
    let found = workloads().find(|workload| workload.name() == app);
    found.unwrap_or_else(|| panic!("apps.yaml has no application {app}"))
}

/// The application to which the pod with this name belongs.
pub fn of_pod(name: &str) -> &str {
    name.split_once('-').map_or(name, |(app, _)| app)
}

pub fn manifest_opts_in_to_fencing(app: &str) -> bool {
    manifests(app).any(|object| opts_in_to_fencing(&object["spec"]["template"]))
}

/// Whether a pod or a pod template opts in to fencing.
pub fn opts_in_to_fencing(pod: &Value) -> bool {
    pod["metadata"]["annotations"][FENCING] == "lease"
}

/// Whether a pod or a pod template runs the simulated [`database`].
pub fn is_database(pod: &Value) -> bool {
    pod["spec"]["containers"][0]["command"][0] == database::PROGRAM
}

pub fn resource_type(kind: &str) -> &'static ResourceType {
    let found = kinds::KINDS
        .iter()
        .filter(|resource| resource.is_storage_version())
        .find(|resource| resource.kind == kind);
    found.unwrap_or_else(|| panic!("{kind} is not a built-in kind"))
}

/// Adds the label `app`, the selectors and the pod defaults to an abbreviated manifest.
pub fn complete(mut manifest: Value) -> Object {
    let labels = json!({ "app": manifest["metadata"]["name"] });
    let kind = text(&manifest["kind"]).to_owned();
    manifest["metadata"]["labels"] = labels.clone();
    let spec = &mut manifest["spec"];
    match &*kind {
        "Pod" => complete_pod(&mut manifest, labels, "Always"),
        "Service" => spec["selector"] = labels,
        "PodDisruptionBudget" => spec["selector"]["matchLabels"] = labels,
        "Job" => complete_pod(&mut spec["template"], labels, "Never"),
        "CronJob" => complete_pod(
            &mut spec["jobTemplate"]["spec"]["template"],
            labels,
            "Never",
        ),
        "Deployment" | "StatefulSet" | "DaemonSet" => {
            spec["selector"]["matchLabels"] = labels.clone();
            complete_pod(&mut spec["template"], labels, "Always");
        }
        _ => {}
    }
    manifest.into()
}

fn complete_pod(template: &mut Value, labels: Value, restart_policy: &str) {
    let tolerations = ["node.kubernetes.io/unreachable", "node.kubernetes.io/not-ready", TAINT].map(|key| {
        json!({ "key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": TOLERATION_SECONDS })
    });
    template["metadata"]["labels"] = labels;
    let spec = &mut template["spec"];
    let mut container = spec.pointer("/containers/0").cloned().unwrap_or_default();
    // These are commands of the fake container runtime. `serve` runs until it is stopped, and
    // `work` exits by itself.
    let program = if restart_policy == "Always" {
        "serve"
    } else {
        "work"
    };
    complete_container(&mut container, program);
    container["name"] = "main".into();
    spec["containers"] = json!([container]);
    for init in spec["initContainers"].as_array_mut().into_iter().flatten() {
        // By default, an init container runs the fake command that has the container's name.
        let name = init["name"].clone();
        complete_container(init, text(&name));
    }
    set_default(&mut spec["tolerations"], tolerations.to_vec());
    set_default(&mut spec["restartPolicy"], restart_policy);
    set_default(&mut spec["automountServiceAccountToken"], false);
}

fn complete_container(container: &mut Value, program: &str) {
    set_default(&mut container["command"], vec![program]);
    container["image"] = "v1".into();
    container["imagePullPolicy"] = "IfNotPresent".into();
    let variable =
        |name, path| json!({ "name": name, "valueFrom": { "fieldRef": { "fieldPath": path } } });
    container["env"] = json!([
        variable("POD", "metadata.name"),
        variable("ADDRESS", "status.podIP")
    ]);
}

fn set_default(field: &mut Value, default: impl Into<Value>) {
    if field.is_null() {
        *field = default.into();
    }
}
