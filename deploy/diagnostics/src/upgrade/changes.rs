//! The behaviour changes of releases up to 0.4.0 that `caravel upgrade check` can detect on a
//! single object. They are entries under "Before you upgrade" in the changelog. Changes that depend
//! on one field of a pod or a Service are in `control/registry/src/enforced_since.tsv` instead.

use super::discovery::{items, text};
use caravel_api::storage::LOCAL_PATH;
use caravel_ingress_rules::Options;
use serde_json::Value;
use std::path::Path;

/// A change of behaviour: the release, the kind, a predicate for the affected objects, and a
/// description. The kind `Pod` includes pod templates. The description is printed after the name of
/// an affected object, so "it" and "its" refer to that object.
pub type Change = (&'static str, &'static str, fn(&Value) -> bool, &'static str);

pub const CHANGES: &[Change] = &[
    (
        "0.2.0",
        "Namespace",
        |namespace| {
            has_key(
                &namespace["metadata"]["labels"],
                "pod-security.kubernetes.io/",
            )
        },
        "its Pod Security labels apply to new pods",
    ),
    // A node deletes a mirror pod for which it has no static pod manifest.
    (
        "0.2.0",
        "Pod",
        |pod| has_annotation(pod, "kubernetes.io/config.mirror"),
        "its node deletes it unless it has that static pod",
    ),
    (
        "0.2.0",
        "Pod",
        |pod| has_limit(pod, "ephemeral-storage"),
        "a pod above its ephemeral-storage limit is evicted",
    ),
    (
        "0.2.0",
        "Role",
        allows_exec_only_with_get,
        "exec, attach and port-forward need the verb create",
    ),
    (
        "0.2.0",
        "ClusterRole",
        allows_exec_only_with_get,
        "exec, attach and port-forward need the verb create",
    ),
    (
        "0.2.0",
        "CustomResourceDefinition",
        |crd| has_character_class_in_pattern(&crd["spec"]["versions"]),
        "\\d, \\w and \\s in its patterns match ASCII only",
    ),
    (
        "0.3.0",
        "Pod",
        |pod| has_limit(pod, "hugepages-"),
        "the pod can use only the huge pages that it requests",
    ),
    (
        "0.3.0",
        "Pod",
        |pod| has_annotation(pod, "container.apparmor.security.beta.kubernetes.io/"),
        "its AppArmor annotations apply when it next starts, and cannot be changed",
    ),
    (
        "0.3.0",
        "ServiceAccount",
        |account| {
            account["metadata"]["annotations"]["kubernetes.io/enforce-mountable-secrets"] == "true"
        },
        "its pods may use only the Secrets that it lists",
    ),
    // A LoadBalancer Service that had no address is now served on the addresses of the nodes.
    (
        "0.3.0",
        "Service",
        |service| {
            service["spec"]["type"] == "LoadBalancer"
                && service["spec"]["loadBalancerClass"].is_null()
                && service["status"]["loadBalancer"]["ingress"][0].is_null()
        },
        "it gets the nodes' addresses, which opens its ports there, unless the servers have --disable load-balancer",
    ),
    (
        "0.3.0",
        "Pod",
        |pod| containers(pod).any(has_expanded_probe),
        "$$ and $(NAME) in its exec probes are expanded as soon as its node is upgraded, which can restart running containers",
    ),
    (
        "0.3.0",
        "Pod",
        |pod| containers(pod).any(adds_and_drops_all),
        "a container that adds and drops ALL gets no capabilities when it next starts",
    ),
    // A host port is now reachable on 127.0.0.1 too.
    (
        "0.3.0",
        "Pod",
        has_host_port,
        "its host ports also take 127.0.0.1",
    ),
    (
        "0.3.0",
        "Pod",
        has_private_token,
        "its service account tokens get the mode 0600 with runAsUser, and 0640 with fsGroup",
    ),
    (
        "0.3.0",
        "Pod",
        |pod| pod["spec"]["resources"]["limits"].is_object(),
        "containers without limits get the pod-level ones",
    ),
    (
        "0.3.0",
        "Pod",
        is_static_with_converted_key,
        "an unquoted key such as y, no or on in its manifest becomes true or false, which replaces the static pod: quote it",
    ),
    // Such a pod bypasses the scheduler, but its node now checks each volume's node affinity
    // itself.
    (
        "0.3.0",
        "Pod",
        bypasses_scheduler_with_claim,
        "it sets nodeName, and that node mounts no volume whose node affinity excludes it",
    ),
    (
        "0.3.0",
        "Node",
        |node| items(&node["spec"]["taints"]).any(is_custom_no_execute),
        "its NoExecute taint deletes finished pods too",
    ),
    (
        "0.3.0",
        "StorageClass",
        |class| class["provisioner"] == LOCAL_PATH && class["allowVolumeExpansion"] != true,
        "its volumes can be expanded once you set allowVolumeExpansion",
    ),
    (
        "0.4.0",
        "Pod",
        |pod| containers(pod).any(|container| container["securityContext"]["privileged"] == true),
        "new privileged containers use the node's cgroup namespace",
    ),
    (
        "0.4.0",
        "Pod",
        |pod| pod["spec"]["imagePullSecrets"][0].is_object(),
        "other pods can use the private images that it pulls only with credentials of their own",
    ),
    (
        "0.4.0",
        "Pod",
        |pod| items(&pod["spec"]["volumes"]).any(contains_cri_socket),
        "its hostPath volume gets the node's CRI socket, with which root controls every container there, even if it is read-only",
    ),
    // A node now refuses to start a second pod that uses a ReadWriteOncePod claim.
    (
        "0.4.0",
        "PersistentVolumeClaim",
        |claim| contains(&claim["spec"]["accessModes"], "ReadWriteOncePod"),
        "a node starts no second pod on it",
    ),
    (
        "0.4.0",
        "Ingress",
        |ingress| annotation_effect(ingress).is_some_and(|effect| effect.denies_all),
        "it has another controller's access rule that the proxy cannot enforce, so every request gets 403",
    ),
    (
        "0.4.0",
        "Ingress",
        |ingress| {
            annotation_effect(ingress)
                .is_some_and(|effect| effect.changes_options && !effect.denies_all)
        },
        "its annotations for ingress-nginx take effect",
    ),
    // Node ports and load balancers are now served on 127.0.0.1 too. A load balancer that has no
    // address from a pool is also served on each node's other private addresses.
    (
        "0.4.0",
        "Service",
        |service| matches!(text(service, "/spec/type"), "NodePort" | "LoadBalancer"),
        "it is also served on 127.0.0.1, and a load balancer without a pool on the nodes' other private addresses",
    ),
    // An external IP is not served if it is in the pod or Service range, or on a port that a node
    // or an older Service already uses.
    (
        "0.4.0",
        "Service",
        |service| service["spec"]["externalIPs"][0].is_string(),
        "its externalIPs take no address of the pod or Service ranges, and no port of a node or an earlier Service",
    ),
    // Session affinity is now tracked separately for each address and port of a Service.
    (
        "0.4.0",
        "Service",
        |service| service["spec"]["sessionAffinity"] == "ClientIP",
        "session affinity holds for one address and port",
    ),
    // A wildcard host, or a rule without a host, reserves the hosts that it covers. Other
    // namespaces cannot add rules for those hosts later.
    (
        "0.4.0",
        "Ingress",
        |ingress| items(&ingress["spec"]["rules"]).any(covers_other_hosts),
        "in the built-in controller, its wildcard or its rule without a host excludes later rules of other namespaces, unless it sets ingress.caravel.io/shared-with",
    ),
    (
        "0.4.0",
        "NetworkPolicy",
        |policy| policy["spec"]["policyTypes"][0].is_null(),
        "it has no policyTypes, and is enforced with the default ones",
    ),
    // The proxy variables are the server's environment variables such as `HTTPS_PROXY`.
    (
        "0.4.0",
        "MutatingWebhookConfiguration",
        has_webhook_url,
        "proxy variables apply to its webhooks with a url",
    ),
    (
        "0.4.0",
        "ValidatingWebhookConfiguration",
        has_webhook_url,
        "proxy variables apply to its webhooks with a url",
    ),
    (
        "0.4.0",
        "CustomResourceDefinition",
        |crd| !text(crd, "/spec/conversion/webhook/clientConfig/url").is_empty(),
        "proxy variables apply to its conversion webhook",
    ),
];

/// The effect of an Ingress's annotations for other controllers.
struct AnnotationEffect {
    changes_options: bool,
    denies_all: bool,
}

/// Returns `None` unless the Ingress belongs to the built-in controller and has annotations.
fn annotation_effect(ingress: &Value) -> Option<AnnotationEffect> {
    let ingress = caravel_codec::from_value(ingress)
        .ok()
        .filter(caravel_ingress_rules::is_recorded_as_ours)?;
    let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
    let options = Options::of_other_controllers(namespace, ingress.metadata.annotations.as_ref()?);
    Some(AnnotationEffect {
        changes_options: options != Options::default(),
        denies_all: options.is_closed,
    })
}

fn contains_cri_socket(volume: &Value) -> bool {
    let path = text(volume, "/hostPath/path");
    // `/var/run` is a symlink, which a mount of `/var` does not follow.
    let path = Path::new(path)
        .strip_prefix("/var/run")
        .map_or_else(|_| path.into(), |rest| Path::new("/run").join(rest));
    path.is_absolute() && Path::new("/run/caravel/cri/cri.sock").starts_with(path)
}

fn has_key(map: &Value, prefix: &str) -> bool {
    let map = map.as_object();
    map.is_some_and(|map| map.keys().any(|key| key.starts_with(prefix)))
}

pub fn has_annotation(object: &Value, prefix: &str) -> bool {
    has_key(&object["metadata"]["annotations"], prefix)
}

pub fn has_limit(pod: &Value, prefix: &str) -> bool {
    containers(pod).any(|container| has_key(&container["resources"]["limits"], prefix))
}

pub fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    items(&pod["spec"]["containers"]).chain(items(&pod["spec"]["initContainers"]))
}

fn contains(list: &Value, wanted: &str) -> bool {
    items(list)
        .filter_map(Value::as_str)
        .any(|item| item.eq_ignore_ascii_case(wanted))
}

fn allows_exec_only_with_get(role: &Value) -> bool {
    ["pods/exec", "pods/attach", "pods/portforward"]
        .iter()
        .any(|resource| {
            let allows = |verb| {
                items(&role["rules"]).any(|rule| {
                    contains(&rule["resources"], resource) && contains(&rule["verbs"], verb)
                })
            };
            allows("get") && !allows("create") && !allows("*")
        })
}

fn has_character_class_in_pattern(schema: &Value) -> bool {
    let pattern = text(schema, "/pattern").to_ascii_lowercase();
    let members = schema.as_object().into_iter().flat_map(|map| map.values());
    [r"\d", r"\w", r"\s"]
        .iter()
        .any(|class| pattern.contains(class))
        || members
            .chain(items(schema))
            .any(has_character_class_in_pattern)
}

/// Whether variable expansion changes an exec probe. `$(NAME)` is expanded only if the container
/// has that variable.
fn has_expanded_probe(container: &Value) -> bool {
    let variables = std::collections::BTreeSet::from_iter(
        items(&container["env"]).map(|variable| text(variable, "/name")),
    );
    let probes = ["livenessProbe", "readinessProbe", "startupProbe"].into_iter();
    let words = probes.flat_map(|probe| items(&container[probe]["exec"]["command"]));
    words.filter_map(Value::as_str).any(|word| {
        let mut references = word
            .split("$(")
            .skip(1)
            .filter_map(|rest| rest.split_once(')'));
        word.contains("$$") || references.any(|(name, _)| variables.contains(name))
    })
}

fn adds_and_drops_all(container: &Value) -> bool {
    let capabilities = &container["securityContext"]["capabilities"];
    contains(&capabilities["add"], "ALL") && contains(&capabilities["drop"], "ALL")
}

fn has_host_port(pod: &Value) -> bool {
    let mut ports = containers(pod).flat_map(|container| items(&container["ports"]));
    pod["spec"]["hostNetwork"] != true && ports.any(|port| port["hostPort"].as_u64() > Some(0))
}

/// Whether the pod mounts a service account token, and sets `runAsUser` or `fsGroup`.
fn has_private_token(pod: &Value) -> bool {
    let spec = &pod["spec"];
    let mut sources =
        items(&spec["volumes"]).flat_map(|volume| items(&volume["projected"]["sources"]));
    let has_token = spec["automountServiceAccountToken"] != false
        || sources.any(|source| source["serviceAccountToken"].is_object());
    let mut contexts = containers(pod)
        .chain([spec])
        .map(|part| &part["securityContext"]);
    has_token
        && contexts
            .any(|context| context["runAsUser"].is_number() || context["fsGroup"].is_number())
}

/// Whether the pod is a static pod's mirror, and has a key that YAML 1.1 reads as a boolean.
fn is_static_with_converted_key(pod: &Value) -> bool {
    let maps = [
        "/metadata/labels",
        "/metadata/annotations",
        "/spec/nodeSelector",
    ];
    let mut entries = maps
        .iter()
        .filter_map(|map| pod.pointer(map)?.as_object())
        .flatten();
    has_annotation(pod, "kubernetes.io/config.mirror")
        && entries.any(|(key, _)| {
            ["y", "n", "yes", "no", "on", "off"].contains(&key.to_ascii_lowercase().as_str())
        })
}

/// Whether a template sets `nodeName` and uses a claim. Pods are excluded, because every scheduled
/// pod has a `nodeName`.
fn bypasses_scheduler_with_claim(pod: &Value) -> bool {
    pod["status"].is_null()
        && !text(pod, "/spec/nodeName").is_empty()
        && items(&pod["spec"]["volumes"]).any(|volume| volume["persistentVolumeClaim"].is_object())
}

/// Whether a user added this NoExecute taint. Built-in taints are excluded, because a node with a
/// built-in NoExecute taint is already reported as not Ready.
fn is_custom_no_execute(taint: &Value) -> bool {
    taint["effect"] == "NoExecute" && !text(taint, "/key").starts_with("node.kubernetes.io/")
}

fn covers_other_hosts(rule: &Value) -> bool {
    matches!(text(rule, "/host").chars().next(), None | Some('*'))
}

fn has_webhook_url(configuration: &Value) -> bool {
    items(&configuration["webhooks"]).any(|webhook| webhook["clientConfig"]["url"].is_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn each_rule_tells_an_affected_object_from_a_similar_one() {
        let ingress = |class: &str, name: &str| {
            let annotations = json!({format!("nginx.ingress.kubernetes.io/{name}"): "/"});
            json!({"metadata": {"annotations": annotations}, "spec": {"ingressClassName": class}})
        };
        let mounts = |path: &str| json!({"spec": {"volumes": [{"hostPath": {"path": path}}, {"emptyDir": {}}]}});
        // Columns: the release, the kind, an object that exactly one rule affects, and a similar
        // one that none does.
        #[rustfmt::skip]
        let cases = [
            ("0.2.0", "Role", json!({"rules": [{"resources": ["pods/exec"], "verbs": ["get"]}]}), json!({"rules": [{"resources": ["pods/exec"], "verbs": ["get", "create"]}]})),
            ("0.2.0", "CustomResourceDefinition", json!({"spec": {"versions": [{"schema": {"pattern": "\\w+"}}]}}), json!({"spec": {"versions": [{"schema": {"pattern": "w+"}}]}})),
            ("0.3.0", "Pod", json!({"spec": {"containers": [{"livenessProbe": {"exec": {"command": ["test -d /proc/$$"]}}}]}}), json!({"spec": {"containers": [{"livenessProbe": {"exec": {"command": ["echo $(date) $A"]}}}]}})),
            ("0.3.0", "Pod", json!({"spec": {"containers": [{"securityContext": {"capabilities": {"add": ["ALL"], "drop": ["all"]}}}]}}), json!({"spec": {"containers": [{"securityContext": {"capabilities": {"drop": ["ALL"]}}}]}})),
            ("0.3.0", "Pod", json!({"spec": {"containers": [{"ports": [{"hostPort": 80}]}]}}), json!({"spec": {"containers": [{"ports": [{"containerPort": 80}]}]}})),
            ("0.3.0", "Pod", json!({"spec": {"securityContext": {"fsGroup": 1}}}), json!({"spec": {"securityContext": {"fsGroup": 1}, "automountServiceAccountToken": false}})),
            ("0.3.0", "Pod", json!({"spec": {"resources": {"limits": {"cpu": "1"}}}}), json!({"spec": {"resources": {}}})),
            ("0.3.0", "Pod", json!({"metadata": {"labels": {"y": "a"}, "annotations": {"kubernetes.io/config.mirror": "a"}}}), json!({"metadata": {"labels": {"y": "a"}}})),
            ("0.3.0", "Pod", json!({"spec": {"nodeName": "a", "volumes": [{"persistentVolumeClaim": {}}]}}), json!({"spec": {"nodeName": "a"}})),
            ("0.3.0", "Node", json!({"spec": {"taints": [{"key": "a", "effect": "NoExecute"}]}}), json!({"spec": {"taints": [{"key": "node.kubernetes.io/unreachable", "effect": "NoExecute"}]}})),
            ("0.3.0", "StorageClass", json!({"provisioner": LOCAL_PATH}), json!({"provisioner": "a"})),
            ("0.4.0", "Pod", json!({"spec": {"containers": [{"securityContext": {"privileged": true}}]}}), json!({"spec": {"containers": [{}]}})),
            ("0.4.0", "Pod", json!({"spec": {"imagePullSecrets": [{}]}}), json!({"spec": {"imagePullSecrets": []}})),
            ("0.4.0", "Pod", mounts("/"), mounts("/var")),
            ("0.4.0", "Pod", mounts("/run/"), mounts("/run/car")),
            ("0.4.0", "Pod", mounts("/var/run"), mounts("/var/run/dbus")),
            ("0.4.0", "PersistentVolumeClaim", json!({"spec": {"accessModes": ["ReadWriteOncePod"]}}), json!({"spec": {"accessModes": ["ReadWriteOnce"]}})),
            ("0.4.0", "Service", json!({"spec": {"type": "NodePort"}}), json!({"spec": {"type": "ClusterIP"}})),
            ("0.4.0", "Service", json!({"spec": {"externalIPs": ["192.0.2.1"]}}), json!({"spec": {}})),
            ("0.4.0", "Service", json!({"spec": {"sessionAffinity": "ClientIP"}}), json!({"spec": {"sessionAffinity": "None"}})),
            ("0.4.0", "Ingress", json!({"spec": {"rules": [{"host": "*.a"}]}}), json!({"spec": {"rules": [{"host": "a"}]}})),
            ("0.4.0", "Ingress", ingress("caravel", "rewrite-target"), ingress("nginx", "rewrite-target")),
            ("0.4.0", "Ingress", ingress("caravel", "auth-type"), ingress("caravel", "proxy-buffer-size")),
            ("0.4.0", "NetworkPolicy", json!({"spec": {}}), json!({"spec": {"policyTypes": ["Ingress"]}})),
            ("0.4.0", "MutatingWebhookConfiguration", json!({"webhooks": [{"clientConfig": {"url": "a"}}]}), json!({"webhooks": [{"clientConfig": {"service": "a"}}]})),
            ("0.4.0", "CustomResourceDefinition", json!({"spec": {"conversion": {"webhook": {"clientConfig": {"url": "a"}}}}}), json!({"spec": {}})),
            ("0.3.0", "Pod", json!({"spec": {"containers": [{"env": [{"name": "A"}], "startupProbe": {"exec": {"command": ["$(A)"]}}}]}}), json!({})),
        ];
        for (release, kind, affected, similar) in cases {
            let count = |object| {
                CHANGES
                    .iter()
                    .filter(|(since, changed_kind, applies, _)| {
                        (*since, *changed_kind) == (release, kind) && applies(object)
                    })
                    .count()
            };
            assert_eq!((count(&affected), count(&similar)), (1, 0), "{affected}");
        }
    }
}
