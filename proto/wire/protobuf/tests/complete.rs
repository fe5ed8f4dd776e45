//! Tests that `complete` adds the JSON keys that Go writes even for unset fields. The expected
//! documents have the same keys as kube-apiserver's responses.
//!
//! `complete_for_storage` completes a document only if every missing key would be `null`. The
//! column `is_completed_for_storage` says whether that holds for the case.

use caravel_protobuf::{complete, complete_for_storage, is_complete};
use serde_json::{Value, json};

fn document(api_version: &str, kind: &str, mut members: Value) -> Value {
    members["apiVersion"] = api_version.into();
    members["kind"] = kind.into();
    members["metadata"] = json!({"name": "a"});
    members
}

#[test]
fn unset_fields_are_written_as_go_writes_them() {
    for (api_version, kind, given, expected, is_completed_for_storage) in [
        (
            "v1",
            "Event",
            json!({"involvedObject": {}, "lastTimestamp": "2026-01-01T00:00:00Z"}),
            json!({"involvedObject": {}, "lastTimestamp": "2026-01-01T00:00:00Z", "firstTimestamp": null, "eventTime": null,
                "source": {}, "reportingComponent": "", "reportingInstance": ""}),
            false,
        ),
        (
            "rbac.authorization.k8s.io/v1",
            "Role",
            json!({}),
            json!({"rules": null}),
            true,
        ),
        (
            "rbac.authorization.k8s.io/v1",
            "Role",
            json!({"rules": []}),
            json!({"rules": []}),
            true,
        ),
        (
            "coordination.k8s.io/v1",
            "Lease",
            json!({}),
            json!({"spec": {}}),
            false,
        ),
        (
            "discovery.k8s.io/v1",
            "EndpointSlice",
            json!({"addressType": "IPv4", "endpoints": [{"addresses": []}, {"addresses": [], "conditions": {"ready": true}}]}),
            json!({"addressType": "IPv4", "ports": null,
                "endpoints": [{"addresses": [], "conditions": {}}, {"addresses": [], "conditions": {"ready": true}}]}),
            false,
        ),
        (
            "v1",
            "Pod",
            json!({"spec": {"containers": [], "volumes": [{"name": "v", "hostPath": {"path": "/"}}]},
                "status": {"conditions": [{"type": "Ready", "status": "True"}]}}),
            json!({"spec": {"containers": [], "volumes": [{"name": "v", "hostPath": {"path": "/"}}]},
                "status": {"conditions": [{"type": "Ready", "status": "True", "lastProbeTime": null, "lastTransitionTime": null}]}}),
            true,
        ),
        // A nested key named `kind` and an escaped value are left as they are.
        (
            "v1",
            "ConfigMap",
            json!({"data": {"kind": "\"é"}}),
            json!({"data": {"kind": "\"é"}}),
            true,
        ),
    ] {
        let given = document(api_version, kind, given).to_string().into_bytes();
        let completed = complete(&given).unwrap();
        assert_eq!(
            serde_json::from_slice::<Value>(&completed).unwrap(),
            document(api_version, kind, expected)
        );
        // `is_complete` only checks that the first key is `kind`, which `complete` moves there.
        assert!(is_complete(&completed) && !is_complete(&given));
        assert_eq!(complete(&completed).as_ref(), Some(&completed));
        let stored = complete_for_storage(given.clone());
        assert_eq!(
            stored,
            if is_completed_for_storage {
                completed
            } else {
                given
            },
            "{kind}"
        );
    }
}

#[test]
fn custom_resources_are_left_alone() {
    assert_eq!(
        complete(
            document("example.com/v1", "Pod", json!({}))
                .to_string()
                .as_bytes()
        ),
        None
    );
}
