//! Tests what the API stores and refuses in rare cases, as each kind's strategy (its defaulting and
//! validation) decides. `make twin`, which sends the same requests to Caravel and to Kubernetes,
//! shows that Kubernetes behaves the same.
//!
//! Each assertion takes a kind, a base object and rows. A row has the request (`Create`, `Update`
//! or `Status`), a JSON merge patch, and the expectation. The request sends the patched base
//! object. For `Update` and `Status`, the unpatched base object is the stored one.
//!
//! - `assert_errors` expects a substring of the error, or `VALID`.
//! - `assert_stored` expects a value at a JSON pointer. `NONE` means that the field is absent.

use serde_json::{Value, json};

use crate::testing::Write::{Create, Status, Update};
use crate::testing::{assert_errors, assert_stored, decoded, patched};

const NONE: Value = Value::Null;
const VALID: &str = "";

/// Gives the object the name `a` and the namespace `n`.
fn namespaced(object: Value) -> Value {
    patched(
        &json!({"metadata": {"name": "a", "namespace": "n"}}),
        &object,
    )
}

#[test]
#[rustfmt::skip]
fn data_sources_and_storage_class_of_claims() {
    let claim = namespaced(json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}}}));
    // `unknown` is an unsupported kind of the core group, and `foreign` is a kind of another group.
    let (unknown, foreign) = (json!({"kind": "A", "name": "a"}), json!({"apiGroup": "e.com", "kind": "A", "name": "a"}));
    assert_stored("PersistentVolumeClaim", &claim, &[
        // An unsupported source is dropped.
        (Create, json!({"spec": {"dataSource": unknown}}), "/spec/dataSource", NONE),
        (Update, json!({"spec": {"dataSource": unknown}}), "/spec/dataSource", NONE),
        // Each of the two fields is copied to the other.
        (Create, json!({"spec": {"dataSource": foreign}}), "/spec/dataSourceRef", foreign.clone()),
        (Create, json!({"spec": {"dataSourceRef": foreign}}), "/spec/dataSource", foreign.clone()),
    ]);
    // Earlier releases stored claims with only `dataSourceRef`. An update of one stays valid.
    assert_errors("PersistentVolumeClaim", &patched(&claim, &json!({"spec": {"dataSourceRef": foreign}})), &[(Update, json!({}), VALID)]);
    // The class may move from the deprecated annotation to the field, but must stay the same.
    let annotated = patched(&claim, &json!({"metadata": {"annotations": {"volume.beta.kubernetes.io/storage-class": "a"}}}));
    let moved_to_field = |class: Value| json!({"metadata": {"annotations": null}, "spec": {"storageClassName": class}});
    assert_errors("PersistentVolumeClaim", &annotated, &[
        (Update, moved_to_field(json!("a")), VALID),
        (Update, moved_to_field(json!("b")), "immutable"),
        (Update, moved_to_field(NONE), "immutable"),
    ]);
}

#[test]
#[rustfmt::skip]
fn quotas_and_limits() {
    let scopes = |scopes: &[&str]| json!({"spec": {"scopes": scopes}});
    let quota = namespaced(scopes(&["Terminating", "BestEffort"]));
    assert_errors("ResourceQuota", &quota, &[
        // The scopes are compared as a set.
        (Update, scopes(&["BestEffort", "Terminating", "BestEffort"]), VALID),
        (Update, scopes(&["BestEffort"]), "immutable"),
    ]);
    // Quantities are stored in canonical form.
    assert_stored("ResourceQuota", &quota, &[(Status, json!({"status": {"used": {"memory": "1024Mi"}}}), "/status/used/memory", json!("1Gi"))]);
    // A limit's type must be a standard one, or have a domain prefix.
    assert_errors("LimitRange", &namespaced(json!({})), &[
        (Create, json!({"spec": {"limits": [{"type": "e.com/Image", "max": {"pods": "0.5"}}]}}), VALID),
        (Create, json!({"spec": {"limits": [{"type": "Image"}]}}), "Unsupported value"),
    ]);
}

#[test]
#[rustfmt::skip]
fn status_updates_are_normalised_and_keep_some_old_values() {
    let ready = |generation: Value| json!({"status": {"conditions": [{"type": "Ready", "observedGeneration": generation}]}});
    let observed = "/status/conditions/0/observedGeneration";
    let allocated = json!({"status": {"containerStatuses": [{"allocatedResources": {"cpu": "1000m"}}]}});
    assert_stored("Pod", &namespaced(ready(json!(2))), &[
        // A missing or negative generation keeps the stored one.
        (Status, ready(NONE), observed, json!(2)),
        (Status, ready(json!(-1)), observed, json!(2)),
        (Status, ready(json!(1)), observed, json!(1)),
        // Quantities are stored in canonical form, here and in the HorizontalPodAutoscaler.
        (Status, allocated, "/status/containerStatuses/0/allocatedResources/cpu", json!("1")),
    ]);
    let metrics = json!({"status": {"currentMetrics": [{"pods": {"current": {"value": "1000m"}}}]}});
    assert_stored("HorizontalPodAutoscaler", &namespaced(json!({})), &[(Status, metrics, "/status/currentMetrics/0/pods/current/value", json!("1"))]);
    // A status update cannot remove this annotation.
    let generation = |text: Value| json!({"metadata": {"annotations": {"deprecated.daemonset.template.generation": text}}});
    assert_stored("DaemonSet", &namespaced(generation(json!("2"))), &[
        (Status, json!({"metadata": {"annotations": null}}), "/metadata/annotations/deprecated.daemonset.template.generation", json!("2")),
    ]);
    let named = json!({"metadata": {"name": "a"}});
    // An empty phase gets its default.
    assert_stored("Namespace", &named, &[(Status, json!({"status": {"phase": ""}}), "/status/phase", json!("Active"))]);
    // A status update cannot add labels.
    assert_stored("ServiceCIDR", &named, &[(Status, json!({"metadata": {"labels": {"a": "a"}}}), "/metadata/labels", NONE)]);
}

#[rustfmt::skip]
fn external_name_service() -> Value {
    namespaced(json!({"spec": {"type": "ExternalName", "externalName": "e.com", "ports": [{"port": 80}]}}))
}

#[test]
#[rustfmt::skip]
fn obsolete_and_inapplicable_fields_are_dropped() {
    // The fields of the dynamic kubelet configuration are obsolete.
    let config = json!({"spec": {"configSource": {}}, "status": {"config": {"error": "a"}}});
    assert_stored("Node", &json!({"metadata": {"name": "a"}}), &[
        (Create, config.clone(), "/status/config", NONE),
        (Update, config.clone(), "/spec/configSource", NONE),
        (Status, config, "/status/config", NONE),
    ]);
    // A reference to a Secret keeps only its name.
    let secrets = json!({"secrets": [{"name": "a", "uid": "b"}]});
    assert_stored("ServiceAccount", &namespaced(json!({})), &[(Update, secrets, "/secrets", json!([{"name": "a"}]))]);
    let topology = json!({"endpoints": [{"addresses": ["10.0.0.1"], "deprecatedTopology": {"a": "a"}}]});
    assert_stored("EndpointSlice", &namespaced(json!({"addressType": "IPv4"})), &[
        (Update, topology, "/endpoints/0/deprecatedTopology", NONE),
    ]);
    // A Service of the type `ExternalName` has no traffic policy.
    assert_stored("Service", &external_name_service(), &[
        (Update, json!({"spec": {"internalTrafficPolicy": "Local"}}), "/spec/internalTrafficPolicy", NONE),
    ]);
}

#[test]
#[rustfmt::skip]
fn port_zero_and_an_unused_external_name_are_kept() {
    assert_stored("EndpointSlice", &namespaced(json!({"addressType": "IPv4"})), &[
        (Create, json!({"ports": [{"port": 0}]}), "/ports/0/port", json!(0)),
    ]);
    assert_stored("Service", &external_name_service(), &[
        (Update, json!({"spec": {"type": "ClusterIP"}}), "/spec/externalName", json!("e.com")),
    ]);
}

#[test]
#[rustfmt::skip]
fn an_event_with_an_event_time_may_be_about_another_namespace() {
    let event = json!({"involvedObject": {"namespace": "m"}, "reportingComponent": "a", "reportingInstance": "a", "action": "A", "reason": "A"});
    assert_errors("Event", &namespaced(event), &[
        (Create, json!({"eventTime": "2020-01-01T00:00:00.000000Z"}), VALID),
        (Create, json!({}), "does not match event.namespace"),
    ]);
}

#[test]
#[rustfmt::skip]
fn an_empty_reclaim_policy_is_stored_and_cannot_change() {
    let class = |policy| json!({"metadata": {"name": "a"}, "provisioner": "p", "reclaimPolicy": policy});
    // An update between "" and "Delete" is accepted, but keeps the stored value.
    assert_stored("StorageClass", &class(""), &[(Create, json!({}), "/reclaimPolicy", json!("")), (Update, class("Delete"), "/reclaimPolicy", json!(""))]);
    assert_stored("StorageClass", &class("Delete"), &[(Update, class(""), "/reclaimPolicy", json!("Delete"))]);
    assert_errors("StorageClass", &class(""), &[(Create, json!({}), VALID), (Update, class("Retain"), "immutable")]);
}

#[test]
#[rustfmt::skip]
fn a_disruption_budget_may_have_a_finalizer_without_a_domain() {
    assert_errors("PodDisruptionBudget", &namespaced(json!({})), &[(Update, json!({"metadata": {"finalizers": ["cleanup"]}}), VALID)]);
}

#[test]
#[rustfmt::skip]
fn an_update_may_add_an_empty_storage_class_annotation_to_a_claim() {
    let claim = namespaced(json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}}}));
    assert_errors("PersistentVolumeClaim", &claim, &[(Update, json!({"metadata": {"annotations": {"volume.beta.kubernetes.io/storage-class": ""}}}), VALID)]);
}

#[test]
#[rustfmt::skip]
fn a_suspended_job_that_never_started_may_change_its_node_selector() {
    let labels = json!({"a": "b"});
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]});
    let spec = json!({"suspend": true, "manualSelector": true, "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
    let job = |status: Value| namespaced(json!({"spec": spec, "status": status}));
    let with_node_selector = || json!({"spec": {"template": {"spec": {"nodeSelector": labels}}}});
    assert_errors("Job", &job(json!({"active": 1})), &[(Update, with_node_selector(), VALID)]);
    assert_errors("Job", &job(json!({"active": 1, "startTime": "2020-01-01T00:00:00Z"})), &[(Update, with_node_selector(), "immutable")]);
}

#[test]
#[rustfmt::skip]
fn a_status_update_cannot_change_the_metadata_of_some_kinds() {
    let labelled = json!({"metadata": {"labels": {"a": "b"}}});
    assert_stored("ValidatingAdmissionPolicy", &json!({"metadata": {"name": "a"}}), &[(Status, labelled, "/metadata/labels", NONE)]);
    assert_stored("FlowSchema", &json!({"metadata": {"name": "a"}}), &[(Status, json!({"metadata": {"generateName": "a"}}), "/metadata/generateName", NONE)]);
}

#[test]
#[rustfmt::skip]
fn a_workload_without_labels_gets_those_of_its_template_in_a_status_update() {
    let template = json!({"metadata": {"labels": {"a": "b"}}});
    // The request has neither labels nor a spec, so the labels come from the stored template. A Job
    // takes them from there only if its selector is manual, or has already been generated.
    for (kind, spec) in [
        ("Job", json!({"manualSelector": true, "template": template})),
        ("ReplicationController", json!({"template": template})),
    ] {
        let workload = namespaced(json!({"spec": spec}));
        assert_stored(kind, &workload, &[(Status, json!({"spec": null}), "/metadata/labels/a", json!("b"))]);
    }
    // If the request changes the spec, the labels come from the template in the request.
    let job = namespaced(json!({"spec": {"template": template}}));
    assert_stored("Job", &job, &[(Status, json!({"spec": {"suspend": true}}), "/metadata/labels/a", json!("b"))]);
}

#[test]
#[rustfmt::skip]
fn unknown_fields_in_the_status_subresource_of_a_crd_are_dropped() {
    let crd = json!({"spec": {"versions": [{"subresources": {"status": {"a": 1}}}]}});
    let decoded = decoded("CustomResourceDefinition", &crd).to_value();
    assert_eq!(decoded["spec"]["versions"][0]["subresources"]["status"], json!({}));
}

#[test]
#[rustfmt::skip]
fn only_a_template_may_omit_the_reference_of_an_image_volume() {
    let pod = json!({"spec": {"containers": [{"name": "c", "image": "i"}], "volumes": [{"name": "v", "image": {}}]}});
    assert_errors("PodTemplate", &namespaced(json!({"template": pod})), &[(Create, json!({}), VALID)]);
    assert_errors("Pod", &namespaced(pod), &[(Create, json!({}), "spec.volumes[0].image.reference: Required")]);
}

#[test]
#[rustfmt::skip]
fn a_container_may_have_a_limit_of_zero_hugepages() {
    let pod = |limits: Value| json!({"spec": {"containers": [{"name": "c", "image": "i", "resources": {"limits": limits}}]}});
    assert_errors("Pod", &namespaced(json!({})), &[(Create, pod(json!({"cpu": "1", "hugepages-2Mi": "0"})), VALID)]);
}

#[test]
#[rustfmt::skip]
fn an_fqdn_endpoint_may_end_with_a_dot() {
    let names = json!({"addressType": "FQDN", "endpoints": [{"addresses": ["a.e.com."]}]});
    assert_errors("EndpointSlice", &namespaced(names), &[(Create, json!({}), VALID)]);
}

#[test]
#[rustfmt::skip]
fn any_init_container_may_run_again_in_a_pod_that_always_restarts() {
    // The init container has terminated, and the status update reports it as running again.
    let status = |state: Value| json!({"status": {"initContainerStatuses": [{"name": "i", "state": state}]}});
    for (policy, expected) in [("Always", VALID), ("Never", "may not be transitioned")] {
        let pod = patched(&status(json!({"terminated": {"exitCode": 0}})), &json!({"spec": {"restartPolicy": policy}}));
        assert_errors("Pod", &namespaced(pod), &[(Status, status(json!({"running": {}})), expected)]);
    }
}
