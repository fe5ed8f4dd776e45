//! Tests of the fields that a write may omit, and of what the server fills in or allocates.
//!
//! A prefix of a request's path, such as `merge:`, selects the content type.

use caravel_apiserver::{ApiServer, full_body};
use caravel_auth::UserInfo;
use http::Request;
use serde_json::{Value, json};
use std::sync::Arc;

use crate::server as test_server;

use crate::support::ask::{as_admin, with_default_namespace};

async fn server() -> Arc<ApiServer> {
    with_default_namespace(test_server::server(test_server::authority(), None).await).await
}

const CORE: &str = "/api/v1/namespaces/default";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";

/// The value at a JSON pointer in a response, as text. It is empty if there is no such value.
fn text_at(response: &Value, pointer: &str) -> String {
    match response.pointer(pointer) {
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
        None => String::new(),
    }
}

/// Returns the JSON of an object with this kind and name, and with the members of `extra`.
fn object(kind: &str, name: &str, extra: Value) -> String {
    let mut object = extra;
    object["kind"] = kind.into();
    object["metadata"]["name"] = name.into();
    object.to_string()
}

/// A request, and the response that it must get.
struct Row {
    method: &'static str,
    path: String,
    body: String,
    status: u16,
    /// A JSON pointer into the response, at which [`text_at`] must find `expected`.
    pointer: &'static str,
    expected: &'static str,
}

#[tokio::test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
async fn creates_and_updates_handle_omitted_or_superfluous_metadata() {
    let api = server().await;
    let role = json!({"rules": []});
    let elsewhere = json!({"metadata": {"namespace": "elsewhere"}});
    // The rows run in order, so later ones see the effects of earlier ones.
    let rows = [
        // An omitted namespace is taken from the URL.
        Row {
            method: "POST",
            path: format!("{CORE}/secrets"),
            body: object("Secret", "a", json!({})),
            status: 201,
            pointer: "/metadata/namespace",
            expected: "default",
        },
        Row {
            method: "PUT",
            path: format!("{CORE}/secrets/a"),
            body: object("Secret", "a", json!({"data": {"x": "eQ=="}})),
            status: 200,
            pointer: "/metadata/namespace",
            expected: "default",
        },
        Row {
            method: "PUT",
            path: format!("{CORE}/secrets/a"),
            body: object("Secret", "a", elsewhere.clone()),
            status: 400,
            pointer: "/message",
            expected: "the namespace of the provided object does not match the namespace sent on the request",
        },
        Row {
            method: "PUT",
            path: format!("{CORE}/secrets/a"),
            body: r#"{"metadata":{}}"#.to_owned(),
            status: 400,
            pointer: "/message",
            expected: "the name of the object (a based on URL) was undeterminable: name must be provided",
        },
        // Helm charts often set a namespace on cluster-scoped objects. It is dropped.
        Row {
            method: "POST",
            path: format!("{RBAC}/clusterroles"),
            body: object("ClusterRole", "r", elsewhere.clone()),
            status: 201,
            pointer: "/metadata/namespace",
            expected: "",
        },
        Row {
            method: "PUT",
            path: format!("{RBAC}/clusterroles/r"),
            body: object("ClusterRole", "r", elsewhere),
            status: 200,
            pointer: "/metadata/namespace",
            expected: "",
        },
        // A PUT of a missing object creates it for some kinds, but not for Secrets.
        Row {
            method: "PUT",
            path: format!("{CORE}/secrets/new"),
            body: object("Secret", "new", json!({})),
            status: 404,
            pointer: "/reason",
            expected: "NotFound",
        },
        Row {
            method: "PUT",
            path: format!("{CORE}/services/new"),
            body: object("Service", "new", json!({"spec": {"ports": [{"port": 80}]}})),
            status: 201,
            pointer: "/metadata/name",
            expected: "new",
        },
        Row {
            method: "PUT",
            path: format!("{CORE}/endpoints/new"),
            body: object("Endpoints", "new", json!({})),
            status: 201,
            pointer: "/metadata/name",
            expected: "new",
        },
        Row {
            method: "PUT",
            path: format!("{RBAC}/clusterroles/new"),
            body: object("ClusterRole", "new", role.clone()),
            status: 201,
            pointer: "/metadata/name",
            expected: "new",
        },
        Row {
            method: "PUT",
            path: format!("{RBAC}/clusterroles/new"),
            body: object("ClusterRole", "new", role),
            status: 200,
            pointer: "/metadata/name",
            expected: "new",
        },
        Row {
            method: "PUT",
            path: format!("{LEASES}/new"),
            body: object(
                "Lease",
                "new",
                json!({"metadata": {"resourceVersion": "7"}}),
            ),
            status: 201,
            pointer: "/metadata/name",
            expected: "new",
        },
        // An update of a Lease must have a resourceVersion.
        Row {
            method: "PUT",
            path: format!("{LEASES}/new"),
            body: object("Lease", "new", json!({})),
            status: 422,
            pointer: "/message",
            expected: "leases.coordination.k8s.io \"new\" is invalid: metadata.resourceVersion: Invalid value: 0: must be specified for an update",
        },
        // A Helm template renders an unset value as null. In a map of strings, that becomes "".
        Row {
            method: "POST",
            path: format!("{CORE}/configmaps"),
            body: object(
                "ConfigMap",
                "n",
                json!({"data": {"k": null}, "metadata": {"labels": {"l": null}}}),
            ),
            status: 201,
            pointer: "/data/k",
            expected: "",
        },
        Row {
            method: "GET",
            path: format!("{CORE}/configmaps?labelSelector=l="),
            body: String::new(),
            status: 200,
            pointer: "/items/0/metadata/name",
            expected: "n",
        },
    ];
    for row in rows {
        let Row { method, path, .. } = &row;
        let (status, response) = as_admin(&api, method, path, &row.body).await;
        assert_eq!(
            (status, text_at(&response, row.pointer).as_str()),
            (row.status, row.expected),
            "{method} {path}: {response}"
        );
    }
}

#[tokio::test]
async fn a_put_or_an_apply_that_creates_needs_the_create_permission() {
    let api = server().await;
    let rule = json!({"verbs": ["update", "patch"], "apiGroups": [""], "resources": ["endpoints"]});
    let role = json!({"metadata": {"name": "r"}, "rules": [rule]});
    let binding = json!({
        "metadata": {"name": "b"}, "subjects": [{"kind": "User", "name": "jane"}],
        "roleRef": {"kind": "ClusterRole", "name": "r"},
    });
    for (plural, body) in [("clusterroles", role), ("clusterrolebindings", binding)] {
        let (status, response) =
            as_admin(&api, "POST", &format!("{RBAC}/{plural}"), &body.to_string()).await;
        assert_eq!(status, 201, "{response}");
    }
    let endpoints = r#"{"apiVersion":"v1","kind":"Endpoints","metadata":{"name":"e"}}"#;
    for exists in [false, true] {
        if exists {
            let (status, _) = as_admin(&api, "POST", &format!("{CORE}/endpoints"), endpoints).await;
            assert_eq!(status, 201);
        }
        for (method, content_type) in [
            ("PUT", "application/json"),
            ("PATCH", "application/apply-patch+yaml"),
        ] {
            let request = Request::builder()
                .method(method)
                .uri(format!("{CORE}/endpoints/e?fieldManager=me"))
                .header("content-type", content_type)
                .extension(UserInfo::new("jane", &["system:authenticated"]))
                .body(full_body(endpoints))
                .unwrap();
            let status = api.handle(request).await.status().as_u16();
            assert_eq!(
                status,
                if exists { 200 } else { 403 },
                "{method}, exists: {exists}"
            );
        }
    }
}

#[tokio::test]
async fn a_node_port_is_shared_by_tcp_and_udp_and_survives_an_update() {
    let api = server().await;
    let service = |port: i32| {
        json!({"metadata": {"name": "dns"}, "spec": {"type": "NodePort", "ports": [
            {"name": "udp", "port": port, "protocol": "UDP"}, {"name": "tcp", "port": port}]}})
        .to_string()
    };
    let node_ports = |response: &Value| {
        let ports = response["spec"]["ports"].as_array().unwrap();
        [ports[0]["nodePort"].clone(), ports[1]["nodePort"].clone()]
    };
    let (status, created) = as_admin(&api, "POST", &format!("{CORE}/services"), &service(53)).await;
    assert_eq!(status, 201, "{created}");
    assert_eq!(node_ports(&created)[0], node_ports(&created)[1]);
    let (status, changed) =
        as_admin(&api, "PUT", &format!("{CORE}/services/dns"), &service(54)).await;
    assert_eq!(
        (status, node_ports(&changed)),
        (200, node_ports(&created)),
        "{changed}"
    );
}

#[tokio::test]
async fn a_service_cidr_provides_cluster_ips_once_it_is_ready() {
    let api = server().await;
    let cidrs = "/apis/networking.k8s.io/v1/servicecidrs";
    let cidr = r#"{"metadata":{"name":"more"},"spec":{"cidrs":["10.99.0.0/28"]}}"#;
    let service = |name: &str| {
        json!({"metadata": {"name": name}, "spec": {"clusterIP": "10.99.0.5", "ports": [{"port": 80}]}}).to_string()
    };
    let services = format!("{CORE}/services");
    assert_eq!(as_admin(&api, "POST", cidrs, cidr).await.0, 201);
    let (status, refused) = as_admin(&api, "POST", &services, &service("early")).await;
    assert_eq!(status, 422, "{refused}");
    let ready = r#"{"status":{"conditions":[{"type":"Ready","status":"True","reason":"","message":"","lastTransitionTime":"2026-01-01T00:00:00Z"}]}}"#;
    let (status, response) =
        as_admin(&api, "PATCH", &format!("merge:{cidrs}/more/status"), ready).await;
    assert_eq!(status, 200, "{response}");
    let (status, created) = as_admin(&api, "POST", &services, &service("s")).await;
    assert_eq!(
        (status, &created["spec"]["clusterIP"]),
        (201, &json!("10.99.0.5")),
        "{created}"
    );
}

/// The controller creates a namespace's default service account a moment after the namespace. A pod
/// that arrives in between must wait for the account instead of being refused.
#[tokio::test]
async fn a_pod_waits_for_the_default_service_account() {
    let api = server().await;
    let namespace = r#"{"metadata":{"name":"new"}}"#;
    assert_eq!(
        as_admin(&api, "POST", "/api/v1/namespaces", namespace)
            .await
            .0,
        201
    );
    let pod = r#"{"metadata":{"name":"p"},"spec":{"containers":[{"name":"c","image":"i"}]}}"#;
    let account = r#"{"metadata":{"name":"default"}}"#;
    let ((pod_status, response), (account_status, _)) = tokio::join!(
        as_admin(&api, "POST", "/api/v1/namespaces/new/pods", pod),
        as_admin(
            &api,
            "POST",
            "/api/v1/namespaces/new/serviceaccounts",
            account
        ),
    );
    assert_eq!((pod_status, account_status), (201, 201), "{response}");
}

#[tokio::test]
async fn a_review_cannot_be_returned_as_a_table() {
    let api = server().await;
    let review = r#"{"spec":{"resourceAttributes":{"verb":"get","resource":"pods"}}}"#;
    let table = "application/json;as=Table;v=v1;g=meta.k8s.io";
    for (accept, status) in [
        (table.to_owned(), 406),
        (format!("{table},application/json"), 201),
    ] {
        let request = Request::post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews")
            .header("accept", &accept)
            .extension(UserInfo::new("admin", &["system:masters"]))
            .body(full_body(review))
            .unwrap();
        assert_eq!(api.handle(request).await.status(), status, "{accept}");
    }
}

#[tokio::test]
async fn strict_validation_names_duplicate_yaml_keys() {
    let api = server().await;
    let valid_lines = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\n";
    let post = format!("yaml:{CORE}/configmaps?dryRun=All");
    let apply = format!("apply:{CORE}/configmaps/a?dryRun=All&fieldManager=m");
    for (method, path, faulty_lines, expected) in [
        (
            "POST",
            &post,
            "data:\n  k: a\n  k: b",
            "line 6: key \"k\" already set in map",
        ),
        (
            "PATCH",
            &apply,
            "data:\n  k: a\n  k: b",
            "line 6: key \"k\" already set in map",
        ),
    ] {
        let body = format!("{valid_lines}{faulty_lines}");
        let (status, response) = as_admin(
            &api,
            method,
            &format!("{path}&fieldValidation=Strict"),
            &body,
        )
        .await;
        assert!(
            status == 400 && response["message"].as_str().unwrap().contains(expected),
            "{response}"
        );
        // Without strict validation, the same request succeeds.
        assert_eq!(as_admin(&api, method, path, &body).await.0, 201);
    }
}

#[tokio::test]
async fn an_update_gets_the_default_tolerations_back() {
    let api = server().await;
    let pods = "/api/v1/namespaces/default/pods";
    as_admin(
        &api,
        "POST",
        pods,
        r#"{"metadata":{"name":"a"},"spec":{"containers":[{"name":"c","image":"a"}]}}"#,
    )
    .await;
    let patch = r#"{"spec":{"tolerations":[{"key":"a","operator":"Exists"}]}}"#;
    let (_, pod) = as_admin(&api, "PATCH", &format!("merge:{pods}/a"), patch).await;
    // The pod has the patch's toleration, and the defaults for `not-ready` and `unreachable`.
    assert_eq!(
        pod["spec"]["tolerations"].as_array().map(Vec::len),
        Some(3),
        "{pod}"
    );
}
