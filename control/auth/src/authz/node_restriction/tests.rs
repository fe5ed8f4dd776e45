//! Tests what NodeRestriction admission lets the node `n1` write, with a table of cases for each
//! rule.

use super::node::may_label;
use super::*;
use crate::user::UserInfo;
use k8s_openapi::api::authentication::v1::TokenRequest;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use serde_json::{Value, json};
use std::any::Any;
use std::sync::Arc;

/// A fake cluster with one pod on `n1`, and one role that allows requesting tokens for the audience
/// `vault`.
struct View(Arc<Pod>);

fn decode<T: serde::de::DeserializeOwned>(value: serde_json::Value) -> T {
    serde_json::from_value(value).unwrap()
}

/// Whether `error` contains `refusal`. An empty `refusal` requires that there is no error.
fn is_expected(error: &str, refusal: &str) -> bool {
    if refusal.is_empty() {
        error.is_empty()
    } else {
        error.contains(refusal)
    }
}

impl NodeView for View {
    fn any_pod_on(&self, node: &str, _: Option<&str>, test: &dyn Fn(&Pod) -> bool) -> bool {
        node == "n1" && test(&self.0)
    }
    fn pod_on(&self, node: &str, namespace: &str, name: &str) -> Option<Arc<Pod>> {
        let meta = &self.0.metadata;
        let is_named =
            meta.namespace.as_deref() == Some(namespace) && meta.name.as_deref() == Some(name);
        (node == "n1" && is_named).then(|| self.0.clone())
    }
    fn uid_of_service_account(&self, _: &str, name: &str) -> Option<String> {
        Some(format!("uid-{name}"))
    }
    fn node_of(&self, request: &crate::Attributes<'_>) -> Option<String> {
        // An object named `on-NODE` belongs to the node `NODE`.
        request.name.strip_prefix("on-").map(str::to_owned)
    }
    fn uid_of_node(&self, node: &str) -> Option<String> {
        Some(format!("uid-{node}"))
    }
    fn volume_of_claim(&self, _: &str, _: &str) -> Option<String> {
        None
    }
}

impl RbacView for View {
    fn cluster_role(&self, _: &str) -> Option<Arc<ClusterRole>> {
        Some(decode(json!({"metadata": {"name": "vault"}, "rules": [
                {"apiGroups": [""], "resources": ["vault"], "verbs": ["request-serviceaccounts-token-audience"]}]})))
    }
    fn role(&self, _: &str, _: &str) -> Option<Arc<Role>> {
        None
    }
    fn cluster_role_bindings(&self, _: &crate::UserInfo) -> Vec<Arc<ClusterRoleBinding>> {
        vec![decode(json!({"metadata": {"name": "vault"},
                "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "vault"},
                "subjects": [{"kind": "Group", "name": "system:nodes"}]}))]
    }
    fn role_bindings(&self, _: &str, _: &crate::UserInfo) -> Vec<Arc<RoleBinding>> {
        Vec::new()
    }
}

#[test]
fn tokens_a_node_may_request() {
    let view = View(decode(json!({
        "metadata": {"name": "p", "namespace": "ns", "uid": "u"},
        "spec": {"nodeName": "n1", "containers": [], "volumes": [{"name": "v", "projected": {"sources": [
            {"serviceAccountToken": {"path": "token"}}, {"serviceAccountToken": {"path": "b", "audience": "bank"}}]}}]}
    })));
    let wrong_audience = "is not authorized to request tokens for audience \"shop\"";
    // The pod runs on `n1`, and has the UID `u`.
    for (node, pod_uid, audiences, refusal) in [
        ("n1", "u", json!([]), None),
        // The pod mounts a token for this audience.
        ("n1", "u", json!(["bank"]), None),
        // The role allows this audience.
        ("n1", "u", json!(["vault"]), None),
        ("n1", "u", json!(["shop"]), Some(wrong_audience)),
        (
            "n1",
            "u",
            json!(["bank", "shop"]),
            Some("node may only request 0 or 1 audiences"),
        ),
        (
            "n1",
            "other-uid",
            json!([]),
            Some("does not match the UID in record"),
        ),
        (
            "n2",
            "u",
            json!([]),
            Some("bound to a pod scheduled on a different node"),
        ),
    ] {
        let user = UserInfo::node(node);
        let request: TokenRequest = decode(json!({"spec": {"audiences": audiences,
                "boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": pod_uid}}}));
        let change = Change {
            user: &user,
            operation: Operation::Create,
            group: "",
            resource: "serviceaccounts",
            subresource: "token",
            namespace: "ns",
            name: "default",
            object: Some(&request),
            old: None,
        };
        match (admit(&change, &view), refusal) {
            (Ok(()), None) => {}
            (Err(Denied(why)), Some(end)) => assert!(why.ends_with(end), "{why}"),
            (got, _) => panic!("{node} {pod_uid} {audiences}: {got:?}"),
        }
    }
}

#[test]
fn certificates_a_node_may_request_for_a_pod() {
    let view = View(decode(json!({
        "metadata": {"name": "p", "namespace": "ns", "uid": "u"},
        "spec": {"serviceAccountName": "s", "volumes": [{"projected": {"sources": [{"podCertificate": {"signerName": "e.com/s"}}]}}]}
    })));
    // Each case sets one field of a valid request. An empty `refusal` means that it is admitted.
    for (field, value, refusal) in [
        ("podName", "p", ""),
        ("nodeName", "n2", "requesting node"),
        ("nodeUID", "x", "requesting node"),
        ("podUID", "x", "is not running"),
        ("serviceAccountName", "x", "service account"),
        ("serviceAccountUID", "x", "service account"),
        ("signerName", "e.com/x", "does not mount"),
    ] {
        let mut spec = json!({"nodeName": "n1", "nodeUID": "uid-n1", "podName": "p", "podUID": "u", "serviceAccountName": "s", "serviceAccountUID": "uid-s", "signerName": "e.com/s"});
        spec[field] = value.into();
        let request: k8s_openapi::api::certificates::v1::PodCertificateRequest =
            decode(json!({"spec": spec}));
        let change = Change {
            user: &UserInfo::node("n1"),
            operation: Operation::Create,
            group: "certificates.k8s.io",
            resource: "podcertificaterequests",
            subresource: "",
            namespace: "ns",
            name: "r",
            object: Some(&request),
            old: None,
        };
        let why = admit(&change, &view)
            .err()
            .map_or_default(|denied| denied.0);
        assert!(is_expected(&why, refusal), "{field}: {why}");
    }
}

#[test]
fn labels_a_node_may_give_itself() {
    for (label, is_allowed) in [
        ("disk", true),
        ("example.com/x", true),
        ("kubernetes.io/hostname", true),
        ("node.kubernetes.io/size", true),
        ("kubelet.kubernetes.io/x", true),
        ("node-restriction.kubernetes.io/x", false),
        ("team.node-restriction.kubernetes.io/x", false),
        ("node-role.kubernetes.io/control-plane", false),
        ("kubernetes.io/other", false),
        ("x.k8s.io/y", false),
    ] {
        assert_eq!(may_label(label), is_allowed, "{label}");
    }
}

/// A valid object of `n1`, with each JSON pointer of `edits` set to its value.
fn sample(resource: &str, edits: &Value) -> Box<dyn Any> {
    let mut value = json!({"metadata": {"name": "n1"}, "spec": {"nodeName": "n1"}, "status": {}});
    if resource == "pods" {
        value["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "x"});
        value["metadata"]["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": "uid-n1", "controller": true}]);
    }
    for (pointer, new) in edits.as_object().into_iter().flatten() {
        let (parent, name) = pointer.rsplit_once('/').unwrap();
        value.pointer_mut(parent).unwrap()[name] = new.clone();
    }
    match resource {
        "pods" => Box::new(decode::<Pod>(value)),
        "nodes" => Box::new(decode::<Node>(value)),
        "persistentvolumeclaims" => Box::new(decode::<PersistentVolumeClaim>(value)),
        "resourceslices" => Box::new(decode::<ResourceSlice>(value)),
        "certificatesigningrequests" => Box::new(decode::<CertificateSigningRequest>(value)),
        _ => Box::new(()),
    }
}

/// The edits that give a CertificateSigningRequest this signer and common name.
fn csr(signer: &str, name: &str) -> Value {
    let mut parameters = rcgen::CertificateParams::default();
    parameters
        .distinguished_name
        .push(rcgen::DnType::CommonName, name);
    let request = parameters
        .serialize_request(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    let pem = k8s_openapi::ByteString(request.unwrap().pem().unwrap().into_bytes());
    json!({"/spec/signerName": signer, "/spec/request": pem})
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn each_rule_admits_valid_writes_and_refuses_the_others() {
    use Operation::{Create, Delete, Update};
    let volume = |volume: Value| json!({"/spec/volumes": [volume]});
    let projected =
        |source: Value| volume(json!({"projected": {"sources": [{"downwardAPI": {}}, source]}}));
    let owner =
        |field: &str, value: Value| json!({format!("/metadata/ownerReferences/0/{field}"): value});
    let (unedited, foreign) = (json!({}), json!({"/spec/nodeName": "n2"}));
    let serving = "kubernetes.io/kubelet-serving";
    // The columns: the operation, `NAMESPACE/RESOURCE/NAME[/SUBRESOURCE]`, the edits to the new
    // object, and a part of the expected error, which is empty if the write is admitted. `foreign`
    // assigns both the new and the old object to another node.
    #[rustfmt::skip]
    let cases = [
        (Create, "ns/pods/p", unedited.clone(), ""),
        (Create, "ns/pods/p", json!({"/metadata/annotations": {}}), "can only create mirror pods"),
        (Create, "ns/pods/p", foreign.clone(), "spec.nodeName set to itself"),
        (Create, "ns/pods/p", json!({"/metadata/ownerReferences": []}), "with an owner reference"),
        (Create, "ns/pods/p", json!({"/metadata/ownerReferences": [{}, {}]}), "a single owner"),
        (Create, "ns/pods/p", owner("name", json!("n2")), "with an owner reference"),
        (Create, "ns/pods/p", owner("controller", json!(false)), "a controller owner"),
        (Create, "ns/pods/p", owner("blockOwnerDeletion", json!(true)), "blockOwnerDeletion"),
        (Create, "ns/pods/p", owner("uid", json!("other")), "UID mismatch"),
        (Create, "ns/pods/p", json!({"/spec/serviceAccountName": "a"}), "serviceaccounts"),
        (Create, "ns/pods/p", json!({"/spec/imagePullSecrets": [{"name": "a"}]}), "secrets"),
        (Create, "ns/pods/p", json!({"/spec/initContainers": [{"envFrom": [{"configMapRef": {"name": "a"}}]}]}), "configmaps"),
        (Create, "ns/pods/p", json!({"/spec/resourceClaims": [{"name": "a"}]}), "resourceclaims"),
        (Create, "ns/pods/p", volume(json!({"hostPath": {}})), ""),
        (Create, "ns/pods/p", volume(json!({"gitRepo": {}})), ""),
        (Create, "ns/pods/p", volume(json!({"flexVolume": {"secretRef": {"name": "a"}}})), "secrets"),
        (Create, "ns/pods/p", volume(json!({"secret": {}})), "secrets"),
        (Create, "ns/pods/p", volume(json!({"azureFile": {}})), "secrets"),
        (Create, "ns/pods/p", volume(json!({"csi": {}})), "csidrivers"),
        (Create, "ns/pods/p", volume(json!({"glusterfs": {}})), "endpoints"),
        (Create, "ns/pods/p", volume(json!({"persistentVolumeClaim": {}})), "persistentvolumeclaims"),
        (Create, "ns/pods/p", volume(json!({"emptyDir": {}, "ephemeral": {}})), "ephemeral volumes"),
        (Create, "ns/pods/p", projected(json!({"downwardAPI": {}})), ""),
        (Create, "ns/pods/p", projected(json!({"configMap": {}})), "configmaps"),
        (Create, "ns/pods/p", projected(json!({"serviceAccountToken": {}})), "serviceaccounts"),
        (Create, "ns/pods/p", projected(json!({"clusterTrustBundle": {}})), "clustertrustbundles"),
        (Create, "ns/pods/p", projected(json!({"podCertificate": {}})), "podcertificates"),
        (Update, "ns/pods/p", unedited.clone(), "unexpected operation \"UPDATE\""),
        (Delete, "ns/pods/p", unedited.clone(), ""),
        (Delete, "ns/pods/p", foreign.clone(), "can only delete"),
        (Create, "ns/pods/p/eviction", unedited.clone(), ""),
        (Create, "ns/pods/p/eviction", foreign.clone(), "can only evict"),
        (Update, "ns/pods/p/binding", unedited.clone(), "unexpected pod subresource"),
        (Update, "ns/pods/p/status", json!({"/status/conditions": [{"type": "DisruptionTarget"}]}), ""),
        (Update, "ns/pods/p/status", foreign.clone(), "can only update pod status"),
        (Update, "ns/pods/p/status", json!({"/metadata/labels": {"a": "b"}}), "labels"),
        (Update, "ns/pods/p/status", json!({"/status/resourceClaimStatuses": [{"name": "a"}]}), "resource claim statuses"),
        (Update, "ns/pods/p/status", json!({"/status/extendedResourceClaimStatus": {}}), "extended resource claim"),
        (Create, "/nodes/n1", json!({"/spec/taints": [{"key": "a"}], "/metadata/labels": {"disk": "ssd"}}), ""),
        (Create, "/nodes/n2", unedited.clone(), "not allowed to modify node"),
        (Create, "/nodes/n1", json!({"/spec/configSource": {}}), "configSource"),
        (Create, "/nodes/n1", json!({"/metadata/labels": {"node-role.kubernetes.io/a": ""}}), "following labels"),
        (Update, "/nodes/n1/status", json!({"/status/addresses": [{"address": "10.0.0.1"}]}), ""),
        (Update, "/nodes/n1/status", json!({"/metadata/labels": {"node-restriction.kubernetes.io/a": ""}}), "modify labels"),
        (Update, "/nodes/n1", json!({"/spec/configSource": {}}), "configSource"),
        (Update, "/nodes/n1", json!({"/spec/taints": [{"key": "a"}]}), "taints"),
        (Update, "/nodes/n1", json!({"/metadata/ownerReferences": [{}]}), "ownerReferences"),
        (Delete, "/nodes/n2", unedited.clone(), "not allowed to modify node"),
        (Update, "ns/persistentvolumeclaims/c/status", json!({"/status/capacity": {"storage": "1"}, "/status/conditions": [{}], "/status/allocatedResources": {}, "/status/allocatedResourceStatuses": {}}), ""),
        (Update, "ns/persistentvolumeclaims/c/status", json!({"/status/phase": "Lost"}), "fields other than"),
        (Update, "ns/persistentvolumeclaims/c/status", json!({"/metadata/finalizers": ["a"]}), "fields other than"),
        (Update, "ns/persistentvolumeclaims/c/status", json!({"/metadata/ownerReferences": [{}]}), "fields other than"),
        (Update, "ns/persistentvolumeclaims/c/status", json!({"/metadata/annotations": {"a": "b"}}), "fields other than"),
        (Delete, "ns/persistentvolumeclaims/c", unedited.clone(), "only update PVC status"),
        (Update, "ns/serviceaccounts/a", unedited.clone(), ""),
        (Create, "ns/serviceaccounts/a/token", unedited.clone(), "unexpected type"),
        (Create, "kube-node-lease/leases/n1", unedited.clone(), ""),
        (Update, "kube-node-lease/leases/n2", unedited.clone(), "same name"),
        (Create, "kube-system/leases/n1", unedited.clone(), "system namespace"),
        (Create, "/csinodes/n1", unedited.clone(), ""),
        (Delete, "/csinodes/n2", unedited.clone(), "same name"),
        (Create, "/resourceslices/s", unedited.clone(), ""),
        (Create, "/resourceslices/s", foreign.clone(), "same NodeName"),
        (Delete, "/resourceslices/s", foreign.clone(), "same NodeName"),
        (Create, "/certificatesigningrequests/r", csr(serving, "system:node:n1"), ""),
        (Create, "/certificatesigningrequests/r", csr(serving, "system:node:n2"), "CN=system:node:n1"),
        (Create, "/certificatesigningrequests/r", csr("example.com/other", "anybody"), ""),
        (Create, "/certificatesigningrequests/r", json!({"/spec/signerName": serving}), "unable to parse"),
        (Create, "ns/podcertificaterequests/r", unedited.clone(), "unexpected type"),
    ];
    let view = View(Arc::default());
    let mut resources_with_refusal = std::collections::BTreeSet::new();
    for (operation, path, edits, refusal) in cases {
        let parts: Vec<&str> = path.split('/').collect();
        let (namespace, resource, name) = (parts[0], parts[1], parts[2]);
        let subresource = parts.get(3).copied().unwrap_or_default();
        let &(group, ..) = RULES
            .iter()
            .find(|(_, ruled, _)| *ruled == resource)
            .unwrap();
        let new = sample(resource, &edits);
        let old = sample(
            resource,
            if edits == foreign {
                &foreign
            } else {
                &unedited
            },
        );
        let error_for = |user: &UserInfo| {
            let change = Change {
                user,
                operation,
                group,
                resource,
                subresource,
                namespace,
                name,
                object: (operation != Delete).then_some(&*new),
                old: Some(&*old),
            };
            admit(&change, &view)
                .err()
                .map_or_default(|denied| denied.0)
        };
        let why = error_for(&UserInfo::node("n1"));
        assert!(
            is_expected(&why, refusal),
            "{operation:?} {path} {edits}: {why:?}"
        );
        // A user who is not a node is never restricted, and a node without a name always is.
        assert_eq!(error_for(&UserInfo::new("jane", &[])), "");
        assert!(error_for(&UserInfo::node("")).contains("could not determine node"));
        if !why.is_empty() {
            resources_with_refusal.insert(resource);
        }
    }
    assert_eq!(
        resources_with_refusal.len(),
        RULES.len(),
        "a rule has no case that it refuses"
    );
}

#[test]
fn a_node_can_label_itself_to_match_a_selector_unless_it_requires_a_reserved_label() {
    for (selector, expected) in [
        ("ingress=true", true),
        ("kubernetes.io/hostname in (a,b)", true),
        ("!node-role.kubernetes.io/worker", true),
        ("node-role.kubernetes.io/ingress", false),
        ("zone=a,node-restriction.kubernetes.io/ingress=true", false),
    ] {
        let parsed = caravel_api::Selector::parse(selector).unwrap();
        assert_eq!(super::can_match_itself(&parsed), expected, "{selector}");
    }
}
