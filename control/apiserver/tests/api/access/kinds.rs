//! Tests of kinds with special rules: the extra permissions that certificate signers and
//! ResourceClaims need, quotas on devices, flow control objects, and ComponentStatuses.
//!
//! The path prefix `merge:` makes a request a JSON merge patch.

use crate::server::{authority, server};
use crate::support::ask::{as_admin, parse_body, with_default_namespace};
use caravel_apiserver::{ApiServer, full_body};
use caravel_auth::UserInfo;
use caravel_auth::certificate::signing_request;
use http::Request;
use http_body_util::BodyExt;
use k8s_openapi::ByteString;
use serde_json::{Value, json};
use std::sync::Arc;

const FLOW: &str = "/apis/flowcontrol.apiserver.k8s.io/v1";

async fn post(api: &Arc<ApiServer>, path: &str, object: Value) -> Value {
    let (code, created) = as_admin(api, "POST", path, &object.to_string()).await;
    assert_eq!(code, 201, "{created}");
    created
}

/// Grants the user `jane` the space-separated `verbs` on the object `name` of the space-separated
/// `resources`. An empty `name` stands for all objects.
async fn grant(api: &Arc<ApiServer>, verbs: &str, resources: &str, name: &str) {
    let words = |text: &str| Value::from_iter(text.split_whitespace());
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let rule = json!({"verbs": words(verbs), "apiGroups": ["*"], "resources": words(resources), "resourceNames": words(name)});
    let role = json!({"metadata": {"generateName": "r"}, "rules": [rule]});
    let role = post(api, &format!("{rbac}/clusterroles"), role).await;
    let binding = json!({"metadata": {"generateName": "b"}, "roleRef": {"kind": "ClusterRole", "name": role["metadata"]["name"]}, "subjects": [{"kind": "User", "name": "jane"}]});
    post(api, &format!("{rbac}/clusterrolebindings"), binding).await;
}

/// Sends a request as jane, and asserts that the response has this code and contains `text`.
async fn assert_as_jane(
    api: &Arc<ApiServer>,
    method: &str,
    path: &str,
    body: &Value,
    code: u16,
    text: &str,
) -> http::HeaderMap {
    let kind = if method == "PATCH" {
        "application/merge-patch+json"
    } else {
        "application/json"
    };
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header("content-type", kind)
        .extension(UserInfo::new("jane", &["system:authenticated"]));
    let (parts, body) = api
        .handle(request.body(full_body(body.to_string())).unwrap())
        .await
        .into_parts();
    let body = parse_body(&body.collect().await.unwrap().to_bytes()).to_string();
    assert!(
        parts.status == code && body.contains(text),
        "{method} {path}: {} {body}",
        parts.status
    );
    parts.headers
}

#[tokio::test]
#[rustfmt::skip]
async fn approving_and_signing_are_separate_rights_on_the_signer() {
    let (authority, csrs) = (authority(), "/apis/certificates.k8s.io/v1/certificatesigningrequests");
    let api = &server(authority.clone(), None).await;
    grant(api, "*", "certificatesigningrequests certificatesigningrequests/approval certificatesigningrequests/status clustertrustbundles", "").await;
    let csr_pem = |name: &str| { let (_key, csr) = signing_request(name).unwrap(); ByteString(csr.into()) };
    // The request claims to come from `root`. The server must replace that with jane's identity.
    let request = |name: &str, signer: &str| json!({"metadata": {"name": "r"}, "spec": {"request": csr_pem(name),
        "signerName": signer, "usages": ["client auth"], "username": "root", "groups": ["system:masters"]}});
    assert_as_jane(api, "POST", csrs, &request("caravel:server:1", "kubernetes.io/kube-apiserver-client"), 403, "reserved for servers").await;
    assert_as_jane(api, "POST", csrs, &request("a", "e.com/s"), 201, r#""groups":["system:authenticated"]"#).await;

    let (approval, status) = (&format!("{csrs}/r/approval"), &format!("{csrs}/r/status"));
    let approved = json!({"status": {"conditions": [{"type": "Approved", "status": "True"}]}});
    let signed = json!({"status": {"certificate": ByteString(authority.ca_pem().into())}});
    // Permissions on the subresources are not enough. Each action needs its verb on the signer.
    assert_as_jane(api, "PATCH", approval, &approved, 403, "not permitted to approve").await;
    assert_as_jane(api, "PATCH", status, &signed, 403, "not permitted to sign").await;
    // The permission to sign does not let jane approve through the `status` subresource.
    grant(api, "sign", "signers", "e.com/s").await;
    assert_as_jane(api, "PATCH", status, &approved, 422, "may not add a condition").await;
    grant(api, "approve", "signers", "e.com/*").await;
    // The `approval` subresource ignores a certificate.
    assert_as_jane(api, "PATCH", approval, &signed, 200, r#""status":{}"#).await;
    assert_as_jane(api, "PATCH", approval, &approved, 200, "lastUpdateTime").await;
    assert_as_jane(api, "PATCH", status, &signed, 200, r#""certificate":"#).await;
    // A change of the spec is ignored.
    assert_as_jane(api, "PATCH", &format!("{csrs}/r"), &json!({"spec": {"username": "root"}}), 200, r#""username":"jane""#).await;

    // A ClusterTrustBundle for a signer needs a third verb, `attest`.
    let bundles = "/apis/certificates.k8s.io/v1/clustertrustbundles";
    let bundle = json!({"metadata": {"name": "e.com:s:a"}, "spec": {"signerName": "e.com/s", "trustBundle": authority.ca_pem()}});
    assert_as_jane(api, "POST", bundles, &bundle, 403, "not permitted to attest").await;
    grant(api, "attest", "signers", "e.com/s").await;
    assert_as_jane(api, "POST", bundles, &bundle, 201, "").await;
}

#[tokio::test]
#[rustfmt::skip]
async fn admin_access_allocation_and_device_state_need_their_own_rights() {
    let (api, claims) = (&with_default_namespace(server(authority(), None).await).await, "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims");
    grant(api, "*", "resourceclaims resourceclaims/status", "").await;
    let claim = json!({"metadata": {"name": "c"}, "spec": {"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "gpu", "adminAccess": true}}]}}});
    // Admin access is allowed only in a namespace that has the label for it.
    assert_as_jane(api, "POST", claims, &claim, 422, "admin access to devices requires").await;
    as_admin(api, "PATCH", "merge:/api/v1/namespaces/default", r#"{"metadata": {"labels": {"resource.kubernetes.io/admin-access": "true"}}}"#).await;
    // The created claim has the default `allocationMode`.
    assert_as_jane(api, "POST", claims, &claim, 201, "ExactCount").await;

    let (status, device) = (&format!("{claims}/c/status"), json!({"request": "r", "driver": "d", "pool": "p", "device": "x"}));
    let (allocated, reported) = (json!({"status": {"allocation": {"devices": {"results": [device]}}}}), json!({"status": {"devices": [device]}}));
    // Writing the allocation needs a permission on `binding`, and reporting a device's state needs
    // one on `driver`.
    assert_as_jane(api, "PATCH", status, &allocated, 422, "resourceclaims/binding").await;
    grant(api, "patch", "resourceclaims/binding", "").await;
    assert_as_jane(api, "PATCH", status, &allocated, 200, "").await;
    // `associated-node:patch` is for a driver on the claim's node, and does not help `jane`.
    grant(api, "associated-node:patch", "resourceclaims/driver", "d").await;
    assert_as_jane(api, "PATCH", status, &reported, 422, "resourceclaims/driver").await;
    grant(api, "arbitrary-node:patch", "resourceclaims/driver", "d").await;
    assert_as_jane(api, "PATCH", status, &reported, 200, "").await;
    assert_as_jane(api, "PATCH", status, &json!({"status": {"allocation": null}}), 200, r#""status":{}"#).await;
}

#[tokio::test]
#[rustfmt::skip]
async fn a_quota_counts_the_devices_that_claims_request() {
    let (api, quotas) = (&with_default_namespace(server(authority(), None).await).await, "/api/v1/namespaces/default/resourcequotas");
    let name = "gpu.deviceclass.resource.k8s.io/devices";
    post(api, quotas, json!({"metadata": {"name": "q"}, "spec": {"hard": {name: "4"}}})).await;
    as_admin(api, "PATCH", &format!("merge:{quotas}/q/status"), &json!({"status": {"used": {name: "0"}}}).to_string()).await;
    // The quota allows 4 devices. `All` exceeds that, and `firstAvailable` counts as its largest
    // choice, 3. The third claim takes the last device, so the fourth is refused.
    let choice = |name: &str, count: i32| json!({"name": name, "deviceClassName": "gpu", "count": count});
    for (request, code) in [
        (json!({"name": "r", "exactly": {"deviceClassName": "gpu", "allocationMode": "All"}}), 403),
        (json!({"name": "r", "firstAvailable": [choice("a", 3), choice("b", 2)]}), 201),
        (json!({"name": "r", "exactly": {"deviceClassName": "gpu"}}), 201),
        (json!({"name": "r", "exactly": {"deviceClassName": "gpu"}}), 403),
    ] {
        let claim = json!({"metadata": {"generateName": "c"}, "spec": {"devices": {"requests": [request]}}});
        let (status, body) = as_admin(api, "POST", "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims", &claim.to_string()).await;
        assert_eq!(status, code, "{body}");
    }
}

#[tokio::test]
#[rustfmt::skip]
async fn flow_control_objects_apply_to_the_next_request() {
    let (api, none) = (&server(authority(), None).await, &Value::Null);
    grant(api, "list", "pods nodes", "").await;
    let rule = json!({"subjects": [{"kind": "User", "user": {"name": "jane"}}], "resourceRules": [{"verbs": ["list"], "apiGroups": [""], "resources": ["pods"], "clusterScope": true}]});
    let schema = post(api, &format!("{FLOW}/flowschemas"), json!({"metadata": {"name": "s"}, "spec": {"priorityLevelConfiguration": {"name": "l"}, "rules": [rule]}})).await;
    // A FlowSchema is ignored while its priority level does not exist.
    assert_as_jane(api, "GET", "/api/v1/pods", none, 200, "").await;
    // A level without seats rejects jane's pod lists. Her node lists do not match the FlowSchema.
    let reject_all = json!({"nominalConcurrencyShares": 0, "borrowingLimitPercent": 0, "limitResponse": {"type": "Reject"}});
    post(api, &format!("{FLOW}/prioritylevelconfigurations"), json!({"metadata": {"name": "l"}, "spec": {"type": "Limited", "limited": reject_all}})).await;
    let headers = assert_as_jane(api, "GET", "/api/v1/pods", none, 429, "TooManyRequests").await;
    assert_eq!(schema["metadata"]["uid"], headers["x-kubernetes-pf-flowschema-uid"].to_str().unwrap());
    assert_as_jane(api, "GET", "/api/v1/nodes", none, 200, "").await;
    // Giving the level a share, and deleting the FlowSchema, must each take effect at once.
    as_admin(api, "PATCH", &format!("merge:{FLOW}/prioritylevelconfigurations/l"), r#"{"spec": {"limited": {"nominalConcurrencyShares": 1}}}"#).await;
    assert_as_jane(api, "GET", "/api/v1/pods", none, 200, "").await;
    as_admin(api, "DELETE", &format!("{FLOW}/flowschemas/s"), "").await;
    assert!(!assert_as_jane(api, "GET", "/api/v1/pods", none, 200, "").await.contains_key("x-kubernetes-pf-flowschema-uid"));
}

#[tokio::test]
async fn component_statuses_and_the_timeout_parameter() {
    let api = server(authority(), None).await;
    // The last two columns are a JSON pointer into the response, and the value expected there.
    #[rustfmt::skip]
    let cases = [
        ("GET", "componentstatuses", 200, "/items/2/metadata/name", "scheduler"),
        ("GET", "componentstatuses/etcd-0", 200, "/conditions/0/status", "True"),
        ("GET", "componentstatuses/other", 404, "/reason", "NotFound"),
        ("POST", "componentstatuses", 405, "/reason", "MethodNotAllowed"),
        ("GET", "componentstatuses?watch=1", 405, "/reason", "MethodNotAllowed"),
        ("GET", "pods?timeout=1m0s", 200, "/kind", "PodList"),
        ("GET", "pods?timeout=0", 200, "/kind", "PodList"),
        ("GET", "pods?timeout=soon", 400, "/reason", "BadRequest"),
    ];
    for (method, path, code, pointer, expected) in cases {
        let (status, body) = as_admin(&api, method, &format!("/api/v1/{path}"), "").await;
        assert_eq!(
            (status, body.pointer(pointer)),
            (code, Some(&json!(expected))),
            "{path}"
        );
    }
}
