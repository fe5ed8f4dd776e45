//! Tests of the warnings about writes that Kubernetes refuses and Caravel accepts.
//!
//! Each case has three columns: the kind of write, a JSON merge patch that is applied to a base
//! object, and a substring of the one expected warning. If the substring is empty, there must be no
//! warning.

use serde_json::{Value, json};

use crate::testing::{decoded, defaulted, patched};

/// Checks each case. The kind of write is `create`, `update` or the name of a subresource.
fn assert_warnings(kind: &str, base: &Value, cases: &[(&str, Value, &str)]) {
    let old = defaulted(kind, base);
    for (write, patch, expected) in cases {
        let new = decoded(kind, &patched(base, patch));
        let warnings = match *write {
            "create" => super::warnings(&*new, None, ""),
            "update" => super::warnings(&*new, Some(&*old), ""),
            subresource => super::warnings(&*new, Some(&*old), subresource),
        };
        let fits = |warning: &String| {
            warning.contains(expected) && warning.ends_with("; Kubernetes refuses this")
        };
        let expected_count = if expected.is_empty() { 0 } else { 1 };
        assert!(
            warnings.len() == expected_count && warnings.iter().all(fits),
            "{kind} with {patch}: {warnings:?}"
        );
    }
}

/// A pod with the one container `a`, which has these fields.
fn container(fields: Value) -> Value {
    json!({"spec": {"containers": [patched(&json!({"name": "a"}), &fields)]}})
}

#[test]
#[rustfmt::skip]
fn pod_specs() {
    let rule = |action| json!([{"action": action, "exitCodes": {"operator": "In", "values": [1]}}]);
    let base = container(json!({"resources": {"requests": {"cpu": "2"}, "limits": {"cpu": "4"}}}));
    assert_warnings("Pod", &base, &[
        ("create", json!({}), ""),
        ("create", json!({"spec": {"hostnameOverride": ""}}), "spec.hostnameOverride: Invalid value: \"\""),
        ("create", json!({"spec": {"hostnameOverride": "a", "hostNetwork": true}}), "spec.hostnameOverride: ignored"),
        ("create", json!({"spec": {"resourceClaims": [{"name": "a", "resourceClaimName": ""}]}}), "resourceClaimName: Required"),
        ("create", json!({"spec": {"volumes": [{"csi": {"nodePublishSecretRef": {}}}]}}), "nodePublishSecretRef.name: Required"),
        ("create", json!({"spec": {"securityContext": {"windowsOptions": {"hostProcess": true}}}}), "spec.hostNetwork: Required"),
        ("create", json!({"spec": {"resources": {"requests": {"cpu": "2"}, "limits": {"cpu": "4"}}}}), ""),
        ("create", json!({"spec": {"resources": {"requests": {"cpu": "1"}}}}), "less than the containers' requests of 2"),
        ("create", json!({"spec": {"resources": {"limits": {"cpu": "3"}}}}), "less than a container's limit"),
        ("create", container(json!({"lifecycle": {"stopSignal": "SIGINT"}})), "needs `spec.os.name`"),
        ("create", container(json!({"securityContext": {"procMount": ""}})), "procMount"),
        ("create", container(json!({"restartPolicy": "Never", "restartPolicyRules": rule("RestartAllContainers")})), ""),
        ("create", container(json!({"restartPolicy": "Never", "restartPolicyRules": rule("Stop")})), "action: Unsupported"),
        ("create", container(json!({"restartPolicyRules": rule("Restart")})), "restartPolicy: Required"),
    ]);
}

#[test]
#[rustfmt::skip]
fn pod_updates() {
    let affinity = |keys: &[&str]| {
        let rules = Vec::from_iter(keys.iter().map(|key| json!({"key": key, "operator": "Exists"})));
        let terms = json!({"nodeSelectorTerms": [{"matchExpressions": rules}]});
        json!({"spec": {"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}}}})
    };
    let gated = patched(&container(json!({})), &json!({"spec": {"schedulingGates": [{"name": "a"}]}}));
    assert_warnings("Pod", &patched(&gated, &affinity(&["a"])), &[
        ("update", affinity(&["a", "b"]), ""),
        ("update", affinity(&["b", "a"]), "may only be appended"),
    ]);
    assert_warnings("Pod", &patched(&gated, &affinity(&[])), &[("update", affinity(&["a"]), "may only be appended")]);
    assert_warnings("Pod", &gated, &[
        ("update", json!({"spec": {"affinity": {}}}), "spec.affinity"),
        ("resize", container(json!({"resizePolicy": [{"resourceName": "cpu", "restartPolicy": "NotRequired"}]})), "resizePolicy"),
    ]);
    let running = json!({
        "spec": {"nodeName": "n", "ephemeralContainers": [{"name": "e", "image": "e"}]},
        "status": {"containerStatuses": [{"name": "a", "state": {"running": {}}}]},
    });
    let devices = |name| json!({"status": {"containerStatuses": [{"name": "a", "allocatedResourcesStatus": [{"name": name}]}]}});
    assert_warnings("Pod", &patched(&container(json!({"resources": {"claims": [{"name": "c"}]}})), &running), &[
        ("update", json!({}), ""),
        ("update", json!({"spec": {"ephemeralContainers": null}}), "spec.ephemeralContainers: a change is ignored"),
        ("update", json!({"status": {"observedGeneration": -1}}), ""),
        ("resize", json!({}), "does not report"),
        ("status", json!({}), ""),
        ("status", json!({"status": {"observedGeneration": -1}}), "status.observedGeneration: ignored"),
        ("status", json!({"status": {"nominatedNodeName": "m"}}), "already bound"),
        ("status", json!({"status": {"resourceClaimStatuses": [{"name": "a"}]}}), "name: Not found"),
        ("status", devices("claim:c"), ""),
        ("status", devices("claim:c/r"), "name: Not found"),
    ]);
}

#[test]
#[rustfmt::skip]
fn every_template_is_checked() {
    let template = json!({"template": {"spec": {"runtimeClassName": ""}}});
    let mut cases = vec![("PodTemplate", template.clone()), ("CronJob", json!({"spec": {"jobTemplate": {"spec": template}}}))];
    let kinds = ["DaemonSet", "Deployment", "Job", "ReplicaSet", "ReplicationController", "StatefulSet"];
    cases.extend(kinds.map(|kind| (kind, json!({"spec": template}))));
    for (kind, object) in cases {
        assert_warnings(kind, &object, &[("create", json!({}), "template.spec.runtimeClassName")]);
    }
    let source = json!({"fileKeyRef": {"volumeName": "absent", "path": "a", "key": "a"}});
    let template = container(json!({"env": [{"name": "a", "valueFrom": source}]}));
    assert_warnings("PodTemplate", &json!({"template": template}), &[("create", json!({}), "volumeName: Not found")]);
}

#[test]
#[rustfmt::skip]
fn storage() {
    let secret = |name| json!({"spec": {"csi": {"controllerExpandSecretRef": {"name": name, "namespace": "n"}}}});
    let class = |name: Value| json!({"spec": {"volumeAttributesClassName": name}});
    assert_warnings("PersistentVolume", &patched(&secret("a"), &class(json!("a"))), &[
        ("update", class(json!("b")), ""),
        ("update", class(Value::Null), "may not be removed"),
        ("update", secret("b"), "may not be changed once it is set"),
        ("create", secret(""), "controllerExpandSecretRef.name: Required"),
        ("create", json!({"spec": {"csi": null}}), "spec.csi: Required"),
    ]);
    assert_warnings("PersistentVolumeClaim", &patched(&class(json!("a")), &json!({"status": {"currentVolumeAttributesClassName": "a"}})), &[
        ("update", class(json!("b")), ""),
        ("update", class(json!("")), "may not be removed"),
        ("status", json!({"status": {"allocatedResources": {"storage": "1", "e.com/a": "1"}}}), ""),
        ("status", json!({"status": {"allocatedResources": {"cpu": "1"}}}), "Unsupported value: \"cpu\""),
        ("status", json!({"status": {"allocatedResourceStatuses": {"storage": "Done"}}}), "Unsupported value: \"Done\""),
    ]);
}

#[test]
#[rustfmt::skip]
fn an_update_of_a_runtime_class_needs_a_resource_version() {
    assert_warnings("RuntimeClass", &json!({}), &[
        ("create", json!({}), ""),
        ("update", json!({}), "metadata.resourceVersion: Required"),
        ("update", json!({"metadata": {"resourceVersion": "1"}}), ""),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_headless_service_needs_single_stack_to_release_an_ip_family() {
    let service = json!({"spec": {"clusterIP": "None", "ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv4", "IPv6"]}});
    assert_warnings("Service", &service, &[
        ("update", json!({"spec": {"ipFamilyPolicy": "SingleStack"}}), ""),
        ("update", json!({"spec": {"ipFamilyPolicy": "SingleStack", "ipFamilies": ["IPv4"]}}), ""),
        ("update", json!({"spec": {"ipFamilies": ["IPv4"]}}), "release the secondary family"),
    ]);
}

#[test]
#[rustfmt::skip]
fn single_fields() {
    let limit = |item: Value| json!({"spec": {"limits": [item]}});
    let ingress = json!({"status": {"loadBalancer": {"ingress": [{"ipMode": "VIP"}]}}});
    for (kind, write, patch, expected) in [
        ("CSIDriver", "create", json!({"spec": {"fsGroupPolicy": ""}}), "spec.fsGroupPolicy"),
        ("CustomResourceDefinition", "create", json!({"spec": {"versions": [{"schema": {"openAPIV3Schema": {"default": {}}}}]}}), "lacks apiVersion"),
        ("DaemonSet", "status", json!({"status": {"collisionCount": -1}}), "status.collisionCount"),
        ("Deployment", "status", json!({"status": {"terminatingReplicas": -1}}), "status.terminatingReplicas"),
        ("EndpointSlice", "create", json!({"ports": [{"protocol": ""}]}), "ports[0].protocol"),
        ("IngressClass", "create", json!({"spec": {"parameters": {"apiGroup": ""}}}), "apiGroup"),
        ("Job", "create", json!({"spec": {"template": {"metadata": {"labels": {"job-name": "a"}}}}}), ""),
        ("Job", "update", json!({"spec": {"template": {"metadata": {"labels": {"job-name": "a"}}}}}), "labels[job-name]"),
        ("LimitRange", "create", limit(json!({"type": "Pod", "min": {"storage": "1"}})), "min[storage]"),
        ("LimitRange", "create", limit(json!({"type": "PersistentVolumeClaim", "min": {"storage": "1"}})), ""),
        ("LimitRange", "create", limit(json!({"type": "Pod", "min": {"cpu": "1"}, "max": {"cpu": "2"}, "maxLimitRequestRatio": {"cpu": "3"}})), "max/min"),
        ("Namespace", "finalize", json!({"spec": {"finalizers": ["a"]}}), "spec.finalizers"),
        ("Node", "create", json!({"status": {"nodeInfo": {"swap": {"capacity": 0}}}}), "swap.capacity"),
        ("Node", "update", json!({"spec": {"podCIDRs": ["10.1.0.0/24", "10.2.0.0/24"]}}), "spec.podCIDRs"),
        ("PodDisruptionBudget", "status", json!({"status": {"expectedPods": -1}}), "status.expectedPods"),
        ("PriorityClass", "create", json!({"preemptionPolicy": ""}), "preemptionPolicy"),
        ("ReplicationController", "status", json!({"status": {"availableReplicas": 1}}), "status.availableReplicas"),
        ("ResourceQuota", "status", json!({"status": {"used": {"storage": "1"}}}), "status.used[storage]"),
        ("RuntimeClass", "create", json!({"scheduling": {"tolerations": [{"key": "a"}, {"key": "a"}]}}), "tolerations[1]"),
        ("Service", "create", json!({"spec": {"clusterIPs": ["10.43.0.2"]}}), "spec.clusterIP: Required"),
        ("Service", "create", json!({"spec": {"type": "ExternalName", "ipFamilyPolicy": "SingleStack"}}), "ignored"),
        ("Service", "create", json!({"spec": {"ipFamilyPolicy": "SingleStack", "ipFamilies": ["IPv4", "IPv6"]}}), "two families"),
        ("Service", "status", json!({"status": {"loadBalancer": {"ingress": [{"ip": "10.0.0.1"}]}}}), "ipMode: Required"),
        ("Service", "status", ingress, "ingress[0].ip: Required"),
        ("StatefulSet", "create", json!({"spec": {"volumeClaimTemplates": [{}]}}), "metadata.name"),
        ("StorageClass", "create", json!({"allowedTopologies": [{}]}), "allowedTopologies[0]"),
        ("StorageClass", "create", json!({"volumeBindingMode": ""}), "volumeBindingMode"),
        ("ValidatingAdmissionPolicy", "create", json!({"spec": {"matchConstraints": {"matchPolicy": ""}}}), "matchPolicy"),
        ("ValidatingWebhookConfiguration", "create", json!({"webhooks": [{"rules": [{"scope": ""}]}]}), "rules[0].scope"),
    ] {
        assert_warnings(kind, &json!({"metadata": {}}), &[(write, patch, expected), (write, json!({}), "")]);
    }
}
