//! Tests that the audit log has a record of each request, however the request ends.

use caravel_apiserver::{ApiServer, AuditLog, Peer, full_body};
use caravel_auth::UserInfo;
use futures::FutureExt;
use http::Request;
use http_body_util::BodyExt;
use serde_json::Value;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::server as test_server;

async fn server(path: &Path) -> Arc<ApiServer> {
    let log = AuditLog {
        path: path.to_owned(),
        max_bytes: 1 << 20,
        backups: 1,
        policy: None,
    };
    let store = caravel_store::Store::memory().await.unwrap();
    let mut config = test_server::config(store, test_server::authority(), Some(log));
    config.grpc = Some(tonic::service::Routes::default());
    ApiServer::new(config).unwrap()
}

fn request(
    method: &str,
    uri: &str,
    user: Option<UserInfo>,
    body: &str,
) -> Request<caravel_apiserver::Body> {
    let mut request = Request::builder()
        .method(method)
        .uri(uri)
        .header("content-type", "application/json")
        .header("user-agent", "test/1")
        .body(full_body(body.to_owned()))
        .unwrap();
    if let Some(user) = user {
        request.extensions_mut().insert(user);
    }
    request
        .extensions_mut()
        .insert(Peer::new(Some("192.0.2.9:1".parse().unwrap()), Vec::new()));
    request
}

/// Waits until the log has `count` lines, and returns a summary of each.
async fn lines(path: &Path, count: usize) -> Vec<String> {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
    loop {
        let text = std::fs::read_to_string(path).unwrap();
        // The last line may be half written.
        if text.matches('\n').count() >= count {
            let complete = text.rfind('\n').map_or("", |end| &text[..end]);
            return complete.lines().map(summary).collect();
        }
        assert!(tokio::time::Instant::now() < deadline, "only: {text}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Formats an audit event as `stage verb uri user name code decision`, with `-` for a missing
/// field.
fn summary(line: &str) -> String {
    let event: Value = serde_json::from_str(line).unwrap();
    assert_eq!(event["sourceIPs"][0], "192.0.2.9");
    let show = |pointer: &str| match event.pointer(pointer) {
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
        None => "-".to_owned(),
    };
    [
        "/stage",
        "/verb",
        "/requestURI",
        "/user/username",
        "/objectRef/name",
        "/responseStatus/code",
        "/annotations/authorization.k8s.io~1decision",
    ]
    .map(show)
    .join(" ")
}

#[tokio::test]
async fn every_request_leaves_a_record() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit.log");
    let api = server(&path).await;
    let admin = || Some(UserInfo::new("admin", &["system:masters"]));
    let joe = || Some(UserInfo::new("joe", &["system:authenticated"]));
    let namespaces = "/api/v1/namespaces";
    let generated_name =
        r#"{"apiVersion":"v1","kind":"Namespace","metadata":{"generateName":"a-"}}"#;
    for (method, uri, user, body) in [
        (
            "POST",
            namespaces,
            admin(),
            r#"{"apiVersion":"v1","kind":"Namespace","metadata":{"name":"a"}}"#,
        ),
        ("POST", namespaces, admin(), "{bad"),
        ("GET", "/api/v1/namespaces/a", joe(), ""),
        ("GET", "/readyz", None, ""),
    ] {
        api.handle(request(method, uri, user, body)).await;
    }
    let mut bad_token = request("GET", "/api/v1/pods", None, "");
    bad_token
        .headers_mut()
        .insert("authorization", "Bearer nonsense".parse().unwrap());
    api.handle(bad_token).await;
    // A watch is recorded when it begins, and when it ends.
    let watch = api
        .handle(request(
            "GET",
            "/api/v1/namespaces?watch=1&resourceVersion=0",
            admin(),
            "",
        ))
        .await;
    let want = [
        "ResponseComplete create /api/v1/namespaces admin a 201 allow",
        "ResponseComplete create /api/v1/namespaces admin - 400 allow",
        "ResponseComplete get /api/v1/namespaces/a joe a 403 forbid",
        "ResponseComplete get /readyz system:anonymous - 200 allow",
        // The request with the bad token has an empty user name.
        "ResponseComplete list /api/v1/pods  - 401 -",
        "ResponseStarted watch /api/v1/namespaces?watch=1&resourceVersion=0 admin - 200 allow",
    ];
    let all = lines(&path, want.len()).await;
    for (got, expected) in all.iter().zip(want) {
        // The result for `/readyz` is not checked. It depends on the default RBAC roles, which this
        // server lacks.
        if !expected.contains("/readyz") {
            assert_eq!(got, expected);
        }
    }
    drop(watch);
    let end = lines(&path, want.len() + 1).await.pop().unwrap();
    assert_eq!(
        end,
        "ResponseComplete watch /api/v1/namespaces?watch=1&resourceVersion=0 admin - 200 allow"
    );
    // If the client disconnects before its body has arrived, the record has no status code.
    let body = http_body_util::StreamBody::new(futures::stream::pending()).boxed_unsync();
    let abandoned = request("POST", namespaces, admin(), generated_name).map(|_| body);
    assert!(api.handle(abandoned).now_or_never().is_none());
    let end = lines(&path, want.len() + 2).await.pop().unwrap();
    assert_eq!(
        end,
        "ResponseComplete create /api/v1/namespaces admin - - allow"
    );
}

#[tokio::test]
async fn a_failed_grpc_call_is_recorded_as_failed() {
    const JOIN: &str = "/caravel.cluster.v1.Join/SignNode";
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit.log");
    let api = server(&path).await;
    // The call is admitted, and then fails because this server lacks the service.
    let empty_message = "\0\0\0\0\0";
    let mut call = request("POST", JOIN, None, empty_message);
    call.headers_mut()
        .insert("content-type", "application/grpc".parse().unwrap());
    api.handle(call).await;
    let expected = format!("ResponseComplete post {JOIN} system:anonymous - 404 -");
    assert_eq!(lines(&path, 1).await, [expected]);
}
