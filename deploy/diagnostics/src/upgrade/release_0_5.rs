//! The behaviour changes of release 0.5.0 that `caravel upgrade check` can detect on one object.

use super::changes::{Change, containers};
use super::discovery::{items, text};
use caravel_api::storage::{BOUND_BY_CONTROLLER, PROVISIONED_BY};
use serde_json::Value;

const RELEASE: &str = "0.5.0";
const AUTOMANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";

/// The annotations of ingress-nginx that were ignored before this release, or made the Ingress deny
/// all requests.
const NEWLY_APPLIED_ANNOTATIONS: &[&str] = &[
    "configuration-snippet",
    "configuration-snippets",
    "default-backend",
    "from-to-www-redirect",
    "proxy-cookie-domain",
    "proxy-cookie-path",
    "proxy-redirect-from",
    "server-alias",
    "server-snippet",
    "server-snippets",
    "ssl-passthrough",
];

/// Each row has the release, a kind, a predicate for the affected objects, and a message. The kind
/// `Pod` includes pod templates, and `Job` includes the templates of CronJobs.
///
/// A message describes the behaviour after the upgrade. It is printed next to an affected object,
/// so "it" normally means that object.
pub const CHANGES: &[Change] = &[
    (
        RELEASE,
        "Ingress",
        has_newly_applied_annotation,
        // Before: a snippet made the controller deny all requests for the host ("close" the host).
        // Now: the controller serves the host if it supports the snippet's directives. The budget
        // limits how much of the proxy's memory a namespace's Ingresses may use.
        "the built-in controller applies more of its annotations of ingress-nginx, and a snippet that it understands no longer closes the host. Snippets and aliases take more of the namespace's budget: if that is nearly spent, another Ingress may stop being served",
    ),
    (
        RELEASE,
        "Ingress",
        has_path_that_needs_normalizing,
        // For example, `/%61` is another spelling of `/a`.
        "the built-in controller compares its paths in normal form, so they also match other spellings, and conflict with them",
    ),
    (
        RELEASE,
        "Pod",
        |pod| containers(pod).count() > 1 && has_hook(pod, "postStart"),
        "a postStart hook holds back the containers after it, so it must not wait for one of them",
    ),
    (
        RELEASE,
        "Pod",
        |pod| has_hook(pod, "preStop"),
        "all preStop hooks, also those of sidecars, start as soon as the pod terminates, and may outlast the grace period by 2 s",
    ),
    (
        RELEASE,
        "Pod",
        |pod| containers(pod).any(has_probe_that_may_not_run),
        "a probe whose command or named port does not exist no longer counts as a failure",
    ),
    (
        RELEASE,
        "Pod",
        |pod| {
            pod["spec"]["restartPolicy"] == "OnFailure"
                && containers(pod).any(has_liveness_or_startup_probe)
        },
        "a container that fails its liveness or startup probe is restarted even if it exits with 0",
    ),
    (
        RELEASE,
        "Pod",
        |pod| items(&pod["spec"]["topologySpreadConstraints"]).any(has_empty_selector),
        "a spread constraint with an empty selector counts no pods",
    ),
    (
        RELEASE,
        "Deployment",
        |deployment| {
            text(deployment, "/spec/strategy/type") == "Recreate"
                && deployment["spec"]["revisionHistoryLimit"] == 0
        },
        "its new pods wait until the old ones have terminated",
    ),
    (
        RELEASE,
        "StatefulSet",
        |set| {
            text(set, "/spec/updateStrategy/type") == "RollingUpdate"
                && set["spec"]["updateStrategy"]["rollingUpdate"].is_null()
        },
        // Before: a rollout could recreate the pods from the old template for ever.
        // Now: the rollout uses the new template.
        "a rollout that recreates pods from the old template continues with the new one",
    ),
    (
        RELEASE,
        "StatefulSet",
        |set| {
            text(
                set,
                "/spec/persistentVolumeClaimRetentionPolicy/whenDeleted",
            ) == "Delete"
        },
        "deleting it also deletes the claims of pods that were never ready",
    ),
    (
        RELEASE,
        "DaemonSet",
        has_surge_and_min_ready_seconds,
        // Before: a rollout updated only the first node.
        // Now: the rollout continues with the other nodes.
        "a rollout that has stopped at its first node continues",
    ),
    (
        RELEASE,
        "Job",
        |job| job["spec"]["podFailurePolicy"].is_object(),
        "its podFailurePolicy ignores pods that the Job has stopped, and a deleted unscheduled pod is replaced",
    ),
    (
        RELEASE,
        "Job",
        |job| job["spec"]["successPolicy"].is_object(),
        "indexes that its successPolicy stops are not listed as failed",
    ),
    (
        RELEASE,
        "HorizontalPodAutoscaler",
        |autoscaler| autoscaler["spec"]["minReplicas"] == 0,
        // To wake the target is to scale it up from zero when a request for it arrives.
        "a memory metric no longer keeps it from scaling to zero, nor does a CPU metric if requests can wake its target",
    ),
    (
        RELEASE,
        "HorizontalPodAutoscaler",
        |autoscaler| autoscaler["spec"]["maxReplicas"].as_u64() > Some(1),
        // A request is abandoned if its client gives up waiting.
        "scaling in removes idle pods first, and abandoned requests and unready pods no longer lower its replica count",
    ),
    (
        RELEASE,
        "Service",
        has_only_named_ports,
        "its Endpoints omit pods that have none of its named ports",
    ),
    (
        RELEASE,
        "CustomResourceDefinition",
        |crd| crd["metadata"]["name"] == "ipaddresspools.metallb.io",
        // This CRD shows that MetalLB is installed. The built-in load balancer now serves a Service
        // until MetalLB assigns an address, and also while MetalLB has no address pool.
        "the built-in load balancer serves Services until MetalLB assigns them addresses, and while it has no pool",
    ),
    (
        RELEASE,
        "ConfigMap",
        |map| {
            map["metadata"]["name"] == "argocd-cm"
                && map["data"]["application.resourceTrackingMethod"] != "label"
        },
        // The cause is that API discovery no longer offers the group `extensions` for listing.
        "Argo CD prunes no manifests of extensions/v1beta1 unless application.resourceTrackingMethod is label",
    ),
    (
        RELEASE,
        "APIService",
        |api| {
            api["spec"]["service"].is_object() && api["metadata"]["labels"][AUTOMANAGED].is_string()
        },
        "it loses the label automanaged, so backup tools save it",
    ),
    (
        RELEASE,
        "PersistentVolume",
        has_claim_ref_set_by_user,
        // Before: the claim in `claimRef` was bound even if the volume lacked its access mode.
        // Now: such a claim may get another volume.
        "its claimRef no longer binds a new claim that asks for an access mode which it lacks. A bound claim stays bound",
    ),
];

/// Whether the Ingress has an annotation of ingress-nginx that this release begins to apply.
fn has_newly_applied_annotation(ingress: &Value) -> bool {
    let annotation_value = |name: &str| {
        ingress["metadata"]["annotations"][format!("nginx.ingress.kubernetes.io/{name}")].as_str()
    };
    let has_host_without_paths =
        items(&ingress["spec"]["rules"]).any(|rule| rule["http"].is_null());
    let redirects = [
        "permanent-redirect",
        "temporal-redirect",
        "rewrite-target",
        "app-root",
    ];
    let redirects_host_without_paths = has_host_without_paths
        && redirects
            .iter()
            .any(|name| annotation_value(name).is_some());
    NEWLY_APPLIED_ANNOTATIONS
        .iter()
        .any(|name| annotation_value(name).is_some())
        || redirects_host_without_paths
        || annotation_value("proxy-request-buffering") == Some("on")
        || annotation_value("upstream-vhost").is_some_and(|host| host.contains('$'))
}

fn has_path_that_needs_normalizing(ingress: &Value) -> bool {
    let paths = items(&ingress["spec"]["rules"]).flat_map(|rule| items(&rule["http"]["paths"]));
    paths
        .map(|path| text(path, "/path"))
        .any(|path| !path.is_ascii() || path.contains(['%', ' ']) || path.contains("//"))
}

fn has_hook(pod: &Value, hook: &str) -> bool {
    containers(pod).any(|container| container["lifecycle"][hook].is_object())
}

/// Whether a probe names a port that the container lacks, or is an exec probe. Every exec probe
/// counts, because only the image shows whether its command exists.
fn has_probe_that_may_not_run(container: &Value) -> bool {
    let is_unknown = |port: &Value| {
        port.is_string() && items(&container["ports"]).all(|known| known["name"] != *port)
    };
    ["livenessProbe", "readinessProbe", "startupProbe"]
        .into_iter()
        .any(|name| {
            let probe = &container[name];
            probe["exec"].is_object()
                || is_unknown(&probe["httpGet"]["port"])
                || is_unknown(&probe["tcpSocket"]["port"])
        })
}

fn has_liveness_or_startup_probe(container: &Value) -> bool {
    container["livenessProbe"].is_object() || container["startupProbe"].is_object()
}

fn has_empty_selector(constraint: &Value) -> bool {
    let selector = &constraint["labelSelector"];
    selector.is_object()
        && selector["matchExpressions"][0].is_null()
        && selector["matchLabels"]
            .as_object()
            .is_none_or(serde_json::Map::is_empty)
}

fn has_surge_and_min_ready_seconds(set: &Value) -> bool {
    let surge = &set["spec"]["updateStrategy"]["rollingUpdate"]["maxSurge"];
    set["spec"]["minReadySeconds"].as_u64() > Some(0)
        && !surge.is_null()
        && *surge != 0
        && *surge != "0%"
}

fn has_only_named_ports(service: &Value) -> bool {
    let ports = &service["spec"]["ports"];
    ports[0].is_object() && items(ports).all(|port| port["targetPort"].is_string())
}

/// Bound volumes count too, because their manifests may be applied again.
fn has_claim_ref_set_by_user(volume: &Value) -> bool {
    let annotations = &volume["metadata"]["annotations"];
    volume["spec"]["claimRef"].is_object()
        && annotations[BOUND_BY_CONTROLLER].is_null()
        && annotations[PROVISIONED_BY].is_null()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn each_predicate_matches_an_affected_object_but_not_a_similar_one() {
        #[rustfmt::skip] // a table, in the order of the rules
        let cases: [_; CHANGES.len()] = [
            (json!({"metadata": {"annotations": {"nginx.ingress.kubernetes.io/ssl-passthrough": "true"}}}), json!({"metadata": {"annotations": {"nginx.ingress.kubernetes.io/app-root": "/a"}}})),
            (json!({"spec": {"rules": [{"http": {"paths": [{"path": "/%61"}]}}]}}), json!({"spec": {"rules": [{"http": {"paths": [{"path": "/a"}]}}]}})),
            (json!({"spec": {"containers": [{"lifecycle": {"postStart": {}}}, {}]}}), json!({"spec": {"containers": [{"lifecycle": {"postStart": {}}}]}})),
            (json!({"spec": {"initContainers": [{"lifecycle": {"preStop": {}}}]}}), json!({"spec": {"initContainers": [{}]}})),
            (json!({"spec": {"containers": [{"livenessProbe": {"httpGet": {"port": "a"}}}]}}), json!({"spec": {"containers": [{"livenessProbe": {"httpGet": {"port": "a"}}, "ports": [{"name": "a"}]}]}})),
            (json!({"spec": {"restartPolicy": "OnFailure", "containers": [{"startupProbe": {}}]}}), json!({"spec": {"containers": [{"startupProbe": {}}]}})),
            (json!({"spec": {"topologySpreadConstraints": [{"labelSelector": {}}]}}), json!({"spec": {"topologySpreadConstraints": [{"labelSelector": {"matchLabels": {"a": "b"}}}]}})),
            (json!({"spec": {"strategy": {"type": "Recreate"}, "revisionHistoryLimit": 0}}), json!({"spec": {"strategy": {"type": "Recreate"}}})),
            (json!({"spec": {"updateStrategy": {"type": "RollingUpdate"}}}), json!({"spec": {"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {}}}})),
            (json!({"spec": {"persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"}}}), json!({"spec": {"persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Retain"}}})),
            (json!({"spec": {"minReadySeconds": 1, "updateStrategy": {"rollingUpdate": {"maxSurge": 1}}}}), json!({"spec": {"minReadySeconds": 1, "updateStrategy": {"rollingUpdate": {"maxSurge": 0}}}})),
            (json!({"spec": {"podFailurePolicy": {}}}), json!({"spec": {}})),
            (json!({"spec": {"successPolicy": {}}}), json!({"spec": {}})),
            (json!({"spec": {"minReplicas": 0}}), json!({"spec": {"minReplicas": 1}})),
            (json!({"spec": {"maxReplicas": 2}}), json!({"spec": {"maxReplicas": 1}})),
            (json!({"spec": {"ports": [{"targetPort": "a"}]}}), json!({"spec": {"ports": [{"targetPort": "a"}, {"targetPort": 1}]}})),
            (json!({"metadata": {"name": "ipaddresspools.metallb.io"}}), json!({"metadata": {"name": "a"}})),
            (json!({"metadata": {"name": "argocd-cm"}}), json!({"metadata": {"name": "argocd-cm"}, "data": {"application.resourceTrackingMethod": "label"}})),
            (json!({"metadata": {"labels": {"kube-aggregator.kubernetes.io/automanaged": "a"}}, "spec": {"service": {}}}), json!({"spec": {"service": {}}})),
            (json!({"spec": {"claimRef": {}}}), json!({"metadata": {"annotations": {PROVISIONED_BY: "a"}}, "spec": {"claimRef": {}}})),
        ];
        for ((_, _, applies, effect), (affected, similar)) in CHANGES.iter().zip(cases) {
            assert!(applies(&affected) && !applies(&similar), "{effect}");
        }
    }
}
