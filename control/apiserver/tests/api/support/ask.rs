//! Test helpers that send requests to an API server as an administrator, without a socket.

use bytes::Bytes;
use caravel_apiserver::{ApiServer, full_body};
use caravel_auth::UserInfo;
use http::Request;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use std::sync::Arc;

/// Creates the namespace `default` and its service account, because no controllers run in these
/// tests. Returns the same server.
pub async fn with_default_namespace(api: Arc<ApiServer>) -> Arc<ApiServer> {
    for (path, object) in [
        (
            "/api/v1/namespaces",
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "default"}}),
        ),
        (
            "/api/v1/namespaces/default/serviceaccounts",
            json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}}),
        ),
    ] {
        let (status, body) = as_admin(&api, "POST", path, &object.to_string()).await;
        assert_eq!(status, 201, "{path} {body}");
    }
    api
}

/// Sends a request as an administrator, and returns the status code and the body. The content type
/// is JSON, unless a prefix of the path selects another, as in `merge:/api/...`.
pub async fn as_admin(api: &Arc<ApiServer>, method: &str, path: &str, body: &str) -> (u16, Value) {
    let (content_type, path) = match path.split_once(":/") {
        Some(("merge", path)) => ("application/merge-patch+json", format!("/{path}")),
        Some(("json", path)) => ("application/json-patch+json", format!("/{path}")),
        Some(("strategic", path)) => ("application/strategic-merge-patch+json", format!("/{path}")),
        Some(("apply", path)) => ("application/apply-patch+yaml", format!("/{path}")),
        Some(("yaml", path)) => ("application/yaml", format!("/{path}")),
        Some(("text", path)) => ("text/plain", format!("/{path}")),
        _ => ("application/json", path.to_owned()),
    };
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header("content-type", content_type)
        .extension(UserInfo::new(
            "admin",
            &["system:masters", "system:authenticated"],
        ))
        .body(full_body(body.to_owned()))
        .unwrap();
    let response = api.handle(request).await;
    let status = response.status().as_u16();
    let bytes = response.into_body().collect().await.unwrap().to_bytes();
    (status, parse_body(&bytes))
}

/// Parses a response body as JSON. Any other body becomes a JSON string.
pub fn parse_body(bytes: &Bytes) -> Value {
    serde_json::from_slice(bytes)
        .unwrap_or_else(|_| Value::String(String::from_utf8_lossy(bytes).into_owned()))
}

/// Creates a CRD, and marks it as established, because no controllers run in these tests.
pub async fn define(api: &Arc<ApiServer>, definition: &Value) {
    let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let (status, created) = as_admin(api, "POST", path, &definition.to_string()).await;
    assert_eq!(status, 201, "{created}");
    let conditions = json!([{"type": "Established", "status": "True"}]);
    let patch =
        json!({"status": {"acceptedNames": created["spec"]["names"], "conditions": conditions}});
    let name = created["metadata"]["name"].as_str().unwrap();
    let path = format!("merge:{path}/{name}/status");
    assert_eq!(
        as_admin(api, "PATCH", &path, &patch.to_string()).await.0,
        200
    );
}
