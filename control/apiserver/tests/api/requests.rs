//! Tests of the basic verbs, mostly as tables of requests and their expected responses. The API
//! server runs without a socket.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use caravel_apiserver::{ApiServer, full_body};
use caravel_auth::UserInfo;
use caravel_store::{RingLimits, Store, StoreConfig};
use futures::StreamExt;
use http::{Request, StatusCode, Version};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::server as test_server;

use crate::support::ask::{as_admin, parse_body, with_default_namespace};

async fn server() -> Arc<ApiServer> {
    with_default_namespace(test_server::server(test_server::authority(), None).await).await
}

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const PODS: &str = "/api/v1/namespaces/default/pods";

fn config_map(name: &str) -> String {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": {"l": name}}, "data": {"a": "1"}}).to_string()
}

fn pod(name: &str) -> String {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {"containers": [{"name": "c", "image": "i"}]}}).to_string()
}

/// The server must read the body of a request that it refuses. Otherwise a client that is still
/// sending could have its stream reset before it has read the error.
#[tokio::test]
async fn the_body_of_a_refused_request_is_drained() {
    let api = server().await;
    let (merge, text) = ("application/merge-patch+json", "text/plain");
    let one = format!("{CONFIG_MAPS}/one");
    let chunk_count = 3;
    for (version, user, method, path, content_type, status) in [
        (Version::HTTP_2, "nobody", "PATCH", &*one, merge, 403),
        (Version::HTTP_11, "nobody", "PATCH", &*one, merge, 403),
        (Version::HTTP_2, "admin", "PATCH", &*one, text, 415),
        (Version::HTTP_2, "admin", "PATCH", CONFIG_MAPS, merge, 405),
        (
            Version::HTTP_2,
            "admin",
            "POST",
            "/apis/a.b/v1/c",
            text,
            404,
        ),
        (Version::HTTP_2, "admin", "POST", "/healthz", text, 405),
    ] {
        let sent = Arc::new(AtomicUsize::new(0));
        let count = sent.clone();
        let chunks = futures::stream::iter(0..chunk_count).map(move |_| {
            count.fetch_add(1, Ordering::Relaxed);
            Ok(Frame::data(Bytes::from_static(b"{}")))
        });
        let groups: &[&str] = if user == "admin" {
            &["system:masters"]
        } else {
            &[]
        };
        let request = Request::builder()
            .method(method)
            .version(version)
            .uri(path)
            .header("content-type", content_type)
            .extension(UserInfo::new(user, groups))
            .body(StreamBody::new(chunks).boxed_unsync())
            .unwrap();
        let response = api.handle(request).await;
        assert_eq!(response.status(), status, "{method} {path}");
        assert_eq!(sent.load(Ordering::Relaxed), chunk_count, "{method} {path}");
    }
}

#[tokio::test]
async fn each_request_gets_the_expected_status_and_body() {
    let api = server().await;
    let oversized = "x".repeat(4 * 1024 * 1024);
    let deep = format!("{}1{}", "{\"a\":".repeat(10_000), "}".repeat(10_000));
    let one = format!("{CONFIG_MAPS}/one");
    // The rows run in order, so later ones see the effects of earlier ones. The columns are the
    // method, path and body, the expected status, and a JSON pointer into the response with its
    // expected value. A prefix of the path, such as `merge:`, selects the content type.
    let rows: Vec<(&str, String, String, u16, &str, &str)> = vec![
        ("POST", CONFIG_MAPS.into(), config_map("one"), 201, "/metadata/name", "one"),
        ("POST", CONFIG_MAPS.into(), config_map("one"), 409, "/message", "configmaps \"one\" already exists"),
        ("POST", CONFIG_MAPS.into(), "{bad".into(), 400, "/reason", "BadRequest"),
        ("POST", format!("yaml:{CONFIG_MAPS}"), "a: [b".into(), 400, "/reason", "BadRequest"),
        ("POST", CONFIG_MAPS.into(), deep, 400, "/message", "the object provided is unrecognized: exceeded max depth"),
        ("POST", format!("text:{CONFIG_MAPS}"), config_map("x"), 415, "/reason", "UnsupportedMediaType"),
        ("POST", CONFIG_MAPS.into(), oversized, 413, "/reason", "RequestEntityTooLarge"),
        ("POST", CONFIG_MAPS.into(), config_map("Bad_Name"), 422, "/reason", "Invalid"),
        ("POST", format!("{CONFIG_MAPS}?dryRun=All"), config_map("dry"), 201, "/metadata/name", "dry"),
        ("GET", format!("{CONFIG_MAPS}/dry"), String::new(), 404, "/message", "configmaps \"dry\" not found"),
        ("POST", format!("{CONFIG_MAPS}?dryRun=x"), config_map("dry"), 422, "/reason", "Invalid"),
        ("POST", format!("{CONFIG_MAPS}?fieldValidation=Strict"), r#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"s"},"foo":1}"#.into(), 400, "/message",
            "ConfigMap in version \"v1\" cannot be handled as a ConfigMap: strict decoding error: unknown field \"foo\""),
        ("POST", "/api/v1/namespaces/nowhere/configmaps".into(), config_map("one"), 404, "/message", "namespaces \"nowhere\" not found"),
        ("POST", CONFIG_MAPS.into(), r#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"a","namespace":"b"}}"#.into(), 400, "/message",
            "the namespace of the provided object does not match the namespace sent on the request"),
        ("GET", one.clone(), String::new(), 200, "/data/a", "1"),
        ("PATCH", format!("merge:{one}"), r#"{"data":{"b":"2"}}"#.into(), 200, "/data/b", "2"),
        ("PATCH", format!("json:{one}"), r#"[{"op":"remove","path":"/data/b"},{"op":"add","path":"/data/c","value":"3"}]"#.into(), 200, "/data/c", "3"),
        ("PATCH", format!("strategic:{one}"), r#"{"data":{"c":null,"d":"4"}}"#.into(), 200, "/data/d", "4"),
        ("PATCH", one.clone(), "{}".into(), 415, "/reason", "UnsupportedMediaType"),
        ("PATCH", format!("strategic:{one}"), "5".into(), 400, "/message", "json: cannot unmarshal number into Go value of type map[string]interface {}"),
        ("PATCH", format!("strategic:{one}"), r#"{"data":{"a":5}}"#.into(), 422, "/details/causes/0/message",
            "Invalid value: \"map[data:map[a:5]]\": ConfigMap in version \"v1\" cannot be handled as a ConfigMap: json: cannot unmarshal number into Go struct field ConfigMap.data.a of type string"),
        ("PATCH", format!("{PODS}/none/unknown"), "{}".into(), 404, "", "404 page not found\n"),
        ("POST", PODS.into(), pod("q").replace("\"image\"", "\"resources\":{\"limits\":{\"cpu\":\"x\"}},\"image\""), 400, "/message",
            "Pod in version \"v1\" cannot be handled as a Pod: quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'"),
        ("GET", format!("{CONFIG_MAPS}?labelSelector=,"), String::new(), 400, "/message", "found ',', expected: !, identifier, or 'end of string'"),
        ("PATCH", format!("apply:{one}"), config_map("one"), 422, "/reason", "Invalid"),
        ("PATCH", format!("apply:{CONFIG_MAPS}/made?fieldManager=me"), "{apiVersion: v1, kind: ConfigMap, data: {k: v}}".into(), 201, "/data/k", "v"),
        ("PATCH", format!("apply:{CONFIG_MAPS}/made?fieldManager=me"), "{apiVersion: v1, kind: ConfigMap, data: {k: w}}".into(), 200, "/data/k", "w"),
        ("PATCH", format!("apply:{CONFIG_MAPS}/made?fieldManager=you"), "{apiVersion: v1, kind: ConfigMap, data: {k: x}}".into(), 409, "/reason", "Conflict"),
        ("PATCH", format!("apply:{CONFIG_MAPS}/made?fieldManager=you&force=true"), "{apiVersion: v1, kind: ConfigMap, data: {k: x}}".into(), 200, "/data/k", "x"),
        ("PUT", one.clone(), r#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"one","resourceVersion":"1"}}"#.into(), 409, "/reason", "Conflict"),
        ("PUT", one.clone(), config_map("two"), 400, "/reason", "BadRequest"),
        ("PUT", format!("{CONFIG_MAPS}/none"), config_map("none"), 404, "/reason", "NotFound"),
        ("DELETE", one.clone(), r#"{"preconditions":{"uid":"other"}}"#.into(), 409, "/reason", "Conflict"),
        ("DELETE", one.clone(), "{}".into(), 200, "/status", "Success"),
        ("DELETE", one, "{}".into(), 404, "/reason", "NotFound"),
        ("GET", "/api/v1/namespaces/default/widgets".into(), String::new(), 404, "", "404 page not found
"),
        ("GET", format!("{CONFIG_MAPS}?labelSelector=a+in"), String::new(), 400, "/reason", "BadRequest"),
        ("GET", format!("{CONFIG_MAPS}?fieldSelector=x=y"), String::new(), 400, "/message", "field label not supported: x"),
        ("GET", format!("{CONFIG_MAPS}?resourceVersionMatch=Exact"), String::new(), 422, "/reason", "Invalid"),
        ("GET", format!("{CONFIG_MAPS}?continue=zzz"), String::new(), 400, "/reason", "BadRequest"),
        ("DELETE", "/api/v1/namespaces".into(), String::new(), 405, "/reason", "MethodNotAllowed"),
        ("POST", PODS.into(), pod("p"), 201, "/spec/serviceAccountName", "default"),
        ("GET", format!("{PODS}/p/log"), String::new(), 200, "", ""),
        ("GET", format!("{PODS}/p/log?container=nobody"), String::new(), 400, "/message", "container nobody is not valid for pod p"),
        ("POST", format!("{PODS}/p/exec?command=x&stdout=1"), String::new(), 400, "/message", "pod p does not have a host assigned"),
        ("POST", format!("{PODS}/p/binding"), r#"{"apiVersion":"v1","kind":"Binding","metadata":{"name":"p"},"target":{"kind":"Node","name":"n"}}"#.into(), 201, "/status", "Success"),
        ("POST", format!("{PODS}/p/binding"), r#"{"apiVersion":"v1","kind":"Binding","metadata":{"name":"p"},"target":{"kind":"Node","name":"m"}}"#.into(), 409, "/message",
            "Operation cannot be fulfilled on pods/binding \"p\": pod p is already assigned to node \"n\""),
        ("DELETE", format!("{PODS}/p"), "{}".into(), 200, "/metadata/deletionGracePeriodSeconds", "30"),
        ("GET", format!("{PODS}/p"), String::new(), 200, "/spec/nodeName", "n"),
        ("DELETE", format!("{PODS}/p"), r#"{"gracePeriodSeconds":0}"#.into(), 200, "/kind", "Pod"),
        ("GET", format!("{PODS}/p"), String::new(), 404, "/reason", "NotFound"),
        ("GET", "/version".into(), String::new(), 200, "/major", "1"),
        ("GET", "/readyz".into(), String::new(), 200, "", "ok"),
        ("GET", "/nothing".into(), String::new(), 404, "", "404 page not found
"),
        ("GET", "/apis/apps/v1".into(), String::new(), 200, "/groupVersion", "apps/v1"),
    ];
    for (method, path, body, status, pointer, want) in rows {
        let (got, response) = as_admin(&api, method, &path, &body).await;
        let shown = match response.pointer(pointer) {
            Some(Value::String(text)) => text.clone(),
            Some(other) => other.to_string(),
            None => String::new(),
        };
        assert_eq!(
            (got, shown.as_str()),
            (status, want),
            "{method} {path}: {response}"
        );
    }
}

#[tokio::test]
async fn forbidden_and_unauthenticated_requests_are_refused() {
    let api = server().await;
    let request = |path: &str, user: Option<UserInfo>| {
        let mut request = Request::builder().uri(path).body(full_body("")).unwrap();
        if let Some(user) = user {
            request.extensions_mut().insert(user);
        }
        request
    };
    let jane = UserInfo::new("jane", &["system:authenticated"]);
    let response = api
        .handle(request("/api/v1/namespaces/default/pods", Some(jane)))
        .await;
    assert_eq!(response.status(), StatusCode::FORBIDDEN);
    let body = parse_body(&response.into_body().collect().await.unwrap().to_bytes());
    assert_eq!(
        body["message"],
        "pods is forbidden: User \"jane\" cannot list resource \"pods\" in API group \"\" in the namespace \"default\""
    );
    let mut token = request("/api", None);
    token
        .headers_mut()
        .insert("authorization", "Bearer nonsense".parse().unwrap());
    assert_eq!(api.handle(token).await.status(), StatusCode::UNAUTHORIZED);
}

#[tokio::test]
async fn all_pages_of_a_list_show_the_same_revision() {
    let api = server().await;
    for name in ["a", "b", "c", "d", "e"] {
        as_admin(&api, "POST", CONFIG_MAPS, &config_map(name)).await;
    }
    let (_, first) = as_admin(&api, "GET", &format!("{CONFIG_MAPS}?limit=2"), "").await;
    assert_eq!(names(&first), ["a", "b"]);
    assert_eq!(first["metadata"]["remainingItemCount"], 3);
    as_admin(&api, "DELETE", &format!("{CONFIG_MAPS}/c"), "").await;
    let token = first["metadata"]["continue"].as_str().unwrap();
    let (_, second) = as_admin(
        &api,
        "GET",
        &format!("{CONFIG_MAPS}?limit=2&continue={token}"),
        "",
    )
    .await;
    assert_eq!(names(&second), ["c", "d"]);
    assert_eq!(
        second["metadata"]["resourceVersion"],
        first["metadata"]["resourceVersion"]
    );
    let (_, selected) = as_admin(
        &api,
        "GET",
        &format!("{CONFIG_MAPS}?labelSelector=l+in+(a,e)"),
        "",
    )
    .await;
    assert_eq!(names(&selected), ["a", "e"]);
    let (_, gone) = as_admin(
        &api,
        "DELETE",
        &format!("{CONFIG_MAPS}?labelSelector=l!=a"),
        "",
    )
    .await;
    assert_eq!(names(&gone), ["b", "d", "e"]);
    let (_, left) = as_admin(&api, "GET", CONFIG_MAPS, "").await;
    assert_eq!(names(&left), ["a"]);
}

fn names(list: &Value) -> Vec<&str> {
    let items = list["items"].as_array().into_iter().flatten();
    items
        .filter_map(|item| item["metadata"]["name"].as_str())
        .collect()
}

#[tokio::test(start_paused = true)]
async fn a_paginated_list_continues_on_another_server() {
    let api = server().await;
    for name in ["a", "b", "c", "d", "e"] {
        as_admin(&api, "POST", CONFIG_MAPS, &config_map(name)).await;
    }
    let other = test_server::server_on_store(api.store().clone(), test_server::authority(), None);
    let (_, first) = as_admin(&api, "GET", &format!("{CONFIG_MAPS}?limit=2"), "").await;
    assert_eq!(names(&first), ["a", "b"]);
    let first_version = first["metadata"]["resourceVersion"].as_str().unwrap();
    as_admin(&api, "DELETE", &format!("{CONFIG_MAPS}/c"), "").await;
    as_admin(&api, "POST", CONFIG_MAPS, &config_map("aa")).await;
    as_admin(&api, "POST", CONFIG_MAPS, &config_map("cc")).await;
    let mut token = first["metadata"]["continue"].clone();
    for (server, expected) in [(&other, ["c", "d"].as_slice()), (&api, &["e"])] {
        let path = format!("{CONFIG_MAPS}?limit=2&continue={}", token.as_str().unwrap());
        let (_, page) = as_admin(server, "GET", &path, "").await;
        assert_eq!(names(&page), expected);
        assert_eq!(page["metadata"]["resourceVersion"], first_version);
        token = page["metadata"]["continue"].clone();
    }
    assert!(token.is_null());
    let exactly = format!("{CONFIG_MAPS}?resourceVersionMatch=Exact&resourceVersion=");
    let (_, exact) = as_admin(&other, "GET", &format!("{exactly}{first_version}"), "").await;
    assert_eq!(names(&exact), ["a", "b", "c", "d", "e"]);

    // If a list asks for a revision that the server has not reached, the server waits, times out,
    // and says when to retry.
    let (status, ahead) =
        as_admin(&other, "GET", &format!("{exactly}{first_version}000"), "").await;
    assert_eq!(status, 504, "{ahead}");
    assert_eq!(ahead["details"]["retryAfterSeconds"], 1);
    assert_eq!(
        ahead["details"]["causes"][0]["reason"],
        "ResourceVersionTooLarge"
    );
}

#[tokio::test]
async fn an_expired_continue_token_is_replaced_by_one_for_the_remaining_objects() {
    // This store keeps almost no watch history, so it cannot rebuild an old revision.
    let rings = RingLimits {
        bytes: 1,
        burst: std::time::Duration::ZERO,
        ..RingLimits::default()
    };
    let without_history = StoreConfig {
        rings,
        ..StoreConfig::memory()
    };
    let store = Store::open(without_history).await.unwrap();
    let api = with_default_namespace(test_server::server_on_store(
        store,
        test_server::authority(),
        None,
    ))
    .await;
    for name in ["a", "b", "c"] {
        as_admin(&api, "POST", CONFIG_MAPS, &config_map(name)).await;
    }
    let old = URL_SAFE_NO_PAD.encode(r#"{"v":"meta.k8s.io/v1","rv":1,"start":"default/b"}"#);
    let (status, gone) = as_admin(
        &api,
        "GET",
        &format!("{CONFIG_MAPS}?limit=1&continue={old}"),
        "",
    )
    .await;
    assert_eq!(
        (status, &gone["reason"]),
        (410, &json!("Expired")),
        "{gone}"
    );
    let rest = gone["metadata"]["continue"].as_str().unwrap();
    let (_, rest) = as_admin(&api, "GET", &format!("{CONFIG_MAPS}?continue={rest}"), "").await;
    assert_eq!(names(&rest), ["b", "c"]);
}

#[tokio::test]
async fn a_cluster_ip_is_allocated_and_released_with_its_service() {
    let api = server().await;
    let path = "/api/v1/namespaces/default/services";
    let service = |name: &str, ip: &str| {
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
               "spec": {"type": "NodePort", "clusterIP": ip, "ports": [{"port": 80}]}})
        .to_string()
    };
    let (status, created) = as_admin(&api, "POST", path, &service("a", "10.43.0.77")).await;
    assert_eq!(status, 201, "{created}");
    assert!(created["spec"]["ports"][0]["nodePort"].as_i64().unwrap() >= 30000);
    let (status, refused) = as_admin(&api, "POST", path, &service("b", "10.43.0.77")).await;
    assert_eq!(status, 422, "{refused}");
    let (_, address) = as_admin(
        &api,
        "GET",
        "/apis/networking.k8s.io/v1/ipaddresses/10.43.0.77",
        "",
    )
    .await;
    assert_eq!(address["spec"]["parentRef"]["name"], "a");
    as_admin(&api, "DELETE", &format!("{path}/a"), "").await;
    let (status, _) = as_admin(&api, "POST", path, &service("b", "10.43.0.77")).await;
    assert_eq!(status, 201);
}

#[tokio::test]
async fn a_watch_reports_objects_that_enter_and_leave_its_selector() {
    let api = server().await;
    let request = Request::builder()
        .uri(format!("{CONFIG_MAPS}?watch=1&allowWatchBookmarks=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&labelSelector=l%3Da&timeoutSeconds=5"))
        .extension(UserInfo::new("admin", &["system:masters"]))
        .body(full_body(""))
        .unwrap();
    let mut body = api.handle(request).await.into_body();
    let mut seen = Vec::new();
    let mut next = async |seen: &mut Vec<String>| {
        let frame = body.frame().await.unwrap().unwrap().into_data().unwrap();
        for line in frame
            .split(|byte| *byte == b'\n')
            .filter(|line| !line.is_empty())
        {
            let event: Value = serde_json::from_slice(line).unwrap();
            seen.push(event["type"].as_str().unwrap().to_owned());
        }
    };
    next(&mut seen).await;
    assert_eq!(seen, ["BOOKMARK"]);
    for (method, path, body) in [
        ("POST", CONFIG_MAPS.to_owned(), config_map("b")),
        ("POST", CONFIG_MAPS.to_owned(), config_map("a")),
        (
            "PATCH",
            format!("merge:{CONFIG_MAPS}/a"),
            r#"{"data":{"a":"2"}}"#.to_owned(),
        ),
        (
            "PATCH",
            format!("merge:{CONFIG_MAPS}/a"),
            r#"{"metadata":{"labels":{"l":"z"}}}"#.to_owned(),
        ),
        (
            "PATCH",
            format!("merge:{CONFIG_MAPS}/a"),
            r#"{"metadata":{"labels":{"l":"a"}}}"#.to_owned(),
        ),
        ("DELETE", format!("{CONFIG_MAPS}/a"), String::new()),
    ] {
        let (status, response) = as_admin(&api, method, &path, &body).await;
        assert!(status < 300, "{response}");
    }
    while seen.len() < 6 {
        next(&mut seen).await;
    }
    assert_eq!(
        seen,
        [
            "BOOKMARK", "ADDED", "MODIFIED", "DELETED", "ADDED", "DELETED"
        ]
    );
}

#[tokio::test]
async fn one_object_is_served_in_every_version() {
    let api = server().await;
    let path = |version: &str| {
        format!("/apis/autoscaling/{version}/namespaces/default/horizontalpodautoscalers")
    };
    let (v1, beta, v2) = (path("v1"), path("v2beta1"), path("v2"));
    let hpa = |version: &str, name: &str, spec: &str| {
        format!(
            r#"{{"apiVersion":"autoscaling/{version}","kind":"HorizontalPodAutoscaler","metadata":{{"name":"{name}","namespace":"default"}},"spec":{{"scaleTargetRef":{{"apiVersion":"apps/v1","kind":"Deployment","name":"d"}},"maxReplicas":3{spec}}}}}"#
        )
    };
    let cpu = "/spec/metrics/0/resource/target/averageUtilization";
    // A metric of the type `Object`, in the form of v2beta1.
    let object = r#","metrics":[{"type":"Object","object":{"target":{"kind":"Service","name":"s"},"metricName":"m","targetValue":100}}]"#;
    // The rows run in order, so later ones see the effects of earlier ones. `want` is the expected
    // value at the JSON pointer in the response.
    for (method, path, body, status, pointer, want) in [
        ("POST", v1.clone(), hpa("v1", "a", r#","targetCPUUtilizationPercentage":50"#), 201, "/spec/targetCPUUtilizationPercentage", "50"),
        ("GET", format!("{v2}/a"), String::new(), 200, cpu, "50"),
        ("PUT", format!("{v1}/a"), hpa("v1", "a", r#","targetCPUUtilizationPercentage":55"#), 200, "/apiVersion", "autoscaling/v1"),
        ("PATCH", format!("merge:{v1}/a"), r#"{"spec":{"targetCPUUtilizationPercentage":60}}"#.into(), 200, "/spec/targetCPUUtilizationPercentage", "60"),
        ("PATCH", format!("strategic:{v1}/a"), r#"{"spec":{"maxReplicas":4}}"#.into(), 200, "/spec/maxReplicas", "4"),
        ("PATCH", format!("json:{beta}/a"), r#"[{"op":"replace","path":"/spec/metrics/0/resource/targetAverageUtilization","value":70}]"#.into(), 200, "/apiVersion", "autoscaling/v2beta1"),
        ("GET", format!("{v2}/a"), String::new(), 200, cpu, "70"),
        ("PATCH", format!("apply:{v1}/a?fieldManager=me"), hpa("v1", "a", r#","targetCPUUtilizationPercentage":80"#), 409, "/reason", "Conflict"),
        ("PATCH", format!("apply:{v1}/a?fieldManager=me&force=true"), hpa("v1", "a", r#","targetCPUUtilizationPercentage":80"#), 200, "/spec/targetCPUUtilizationPercentage", "80"),
        ("PATCH", format!("apply:{v1}/b?fieldManager=me"), hpa("v1", "b", ""), 201, "/spec/targetCPUUtilizationPercentage", "80"),
        ("POST", format!("{beta}?fieldValidation=Strict"), hpa("v2beta1", "c", object), 201, "/spec/metrics/0/object/metricName", "m"),
        ("GET", format!("{v2}/c"), String::new(), 200, "/spec/metrics/0/object/target/value", "100"),
        ("POST", format!("{v2}?fieldValidation=Strict"), hpa("v2", "x", object), 400, "/reason", "BadRequest"),
        ("POST", v1.clone(), hpa("v2", "x", ""), 400, "/message", "the API version in the data (autoscaling/v2) does not match the expected API version (autoscaling/v1)"),
        ("POST", v1.clone(), hpa("v1", "x", r#","minReplicas":"2""#), 400, "/message",
            "HorizontalPodAutoscaler in version \"v1\" cannot be handled as a HorizontalPodAutoscaler: json: cannot unmarshal string into Go struct field HorizontalPodAutoscaler.spec.minReplicas of type int32"),
        ("GET", v1.clone(), String::new(), 200, "/items/2/metadata/name", "c"),
        ("GET", v1.clone(), String::new(), 200, "/apiVersion", "autoscaling/v1"),
        ("GET", "/apis/autoscaling".into(), String::new(), 200, "/preferredVersion/version", "v2"),
        ("DELETE", format!("{beta}/c"), String::new(), 200, "/status", "Success"),
        ("GET", format!("{v2}/c"), String::new(), 404, "/message", "horizontalpodautoscalers.autoscaling \"c\" not found"),
    ] {
        let (got, response) = as_admin(&api, method, &path, &body).await;
        let shown = match response.pointer(pointer) {
            Some(Value::String(text)) => text.clone(),
            Some(other) => other.to_string(),
            None => String::new(),
        };
        assert_eq!((got, shown.as_str()), (status, want), "{method} {path}: {response}");
    }
    let get = |uri: String, accept: &str| {
        Request::builder()
            .uri(uri)
            .header("accept", accept)
            .extension(UserInfo::new("admin", &["system:masters"]))
            .body(full_body(""))
            .unwrap()
    };
    let table = "application/json;as=Table;v=v1;g=meta.k8s.io";
    let response = api.handle(get(format!("{beta}/a"), table)).await;
    let warning = response.headers()["warning"].to_str().unwrap().to_owned();
    assert!(
        warning.contains("v2beta1 HorizontalPodAutoscaler is deprecated in v1.22+"),
        "{warning}"
    );
    let table = parse_body(&response.into_body().collect().await.unwrap().to_bytes());
    assert_eq!(table["rows"][0]["cells"][2], "cpu: <unknown>/80%");
    let mut watch = api
        .handle(get(format!("{v1}?watch=1"), "application/json"))
        .await
        .into_body();
    let frame = watch.frame().await.unwrap().unwrap().into_data().unwrap();
    let first: Value =
        serde_json::from_slice(frame.split(|byte| *byte == b'\n').next().unwrap()).unwrap();
    assert_eq!(
        first["object"]["spec"]["targetCPUUtilizationPercentage"],
        80
    );
}
