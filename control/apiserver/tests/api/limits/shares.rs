//! Tests the limits on the memory and concurrency that one client can take from the server, over
//! HTTP and gRPC (`docs/project/pools.md`).

use bytes::Bytes;
use caravel_apiserver::{ApiServer, Body, BoxError, Peer, full_body};
use caravel_auth::UserInfo;
use caravel_rpc::cluster::v1::{
    ListObjectsRequest, ListObjectsResponse, Resource, WatchObjectsRequest,
};
use caravel_store::Store;
use futures::{FutureExt, StreamExt, stream};
use http::Request;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use prost::Message;
use serde_json::json;
use std::sync::Arc;

use crate::server as test_server;
use crate::support::ask::{as_admin, parse_body, with_default_namespace};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// A server with gRPC, and an administrator's connection to it.
async fn server() -> (Arc<ApiServer>, Peer) {
    let authority = test_server::authority();
    let admin = caravel_auth::certificate::parse_pem(&authority.issue_admin().unwrap().cert_pem);
    let mut config = test_server::config(Store::memory().await.unwrap(), authority, None);
    config.grpc = Some(tonic::service::Routes::default());
    (
        with_default_namespace(ApiServer::new(config).unwrap()).await,
        Peer::new(None, admin),
    )
}

fn anonymous() -> Peer {
    Peer::new("192.0.2.9:1".parse().ok(), Vec::new())
}

/// A body that sends `start`, and then stalls forever.
fn unfinished(start: Vec<u8>) -> Body {
    let start = stream::iter([Ok::<_, BoxError>(Frame::data(Bytes::from(start)))]);
    StreamBody::new(start.chain(stream::pending())).boxed_unsync()
}

fn call(method: &str, peer: Peer, body: Body) -> Request<Body> {
    let request = Request::post(method).header("content-type", "application/grpc");
    request.extension(peer).body(body).unwrap()
}

const PREFIX_BYTES: usize = 5;

/// The prefix of an uncompressed gRPC message of this length.
fn prefix(length: usize) -> Vec<u8> {
    [&[0][..], &u32::try_from(length).unwrap().to_be_bytes()].concat()
}

/// An anonymous gRPC call is refused if its message is too large, or does not arrive in time.
#[tokio::test(start_paused = true)]
async fn anonymous_grpc_messages_have_a_size_limit_and_a_deadline() {
    const DEADLINE_EXCEEDED: &str = "4";
    const PERMISSION_DENIED: &str = "7";
    const RESOURCE_EXHAUSTED: &str = "8";
    const UNAUTHENTICATED: &str = "16";
    let (api, _) = server().await;
    // Each call announces a message of `length` bytes, and never sends it. 100,000 bytes exceed the
    // limit for anonymous callers. A call with 100 bytes waits until its deadline.
    for (method, length, status) in [
        // A user could send this much, so the error names the missing credentials.
        (
            "/caravel.cluster.v1.Objects/ApplyObject",
            100_000,
            UNAUTHENTICATED,
        ),
        (
            "/caravel.cluster.v1.Objects/ApplyObject",
            100,
            DEADLINE_EXCEEDED,
        ),
        (
            "/caravel.cluster.v1.Join/SignNode",
            100_000,
            RESOURCE_EXHAUSTED,
        ),
        // This service refuses anonymous callers before it reads the message.
        (
            "/caravel.cluster.v1.Cluster/Members",
            100,
            PERMISSION_DENIED,
        ),
        ("/grpc.health.v1.Health/Watch", 100_000, RESOURCE_EXHAUSTED),
        ("/grpc.health.v1.Health/Check", 100, DEADLINE_EXCEEDED),
    ] {
        let response = api
            .handle(call(method, anonymous(), unfinished(prefix(length))))
            .await;
        assert_eq!(
            response.headers()["grpc-status"],
            status,
            "{method} {length}"
        );
    }
}

#[tokio::test]
async fn a_large_grpc_list_is_sent_in_several_frames() {
    let (api, admin) = server().await;
    for number in 0..11 {
        let map = json!({"metadata": {"name": format!("m{number:02}")}, "data": {"text": "x".repeat(70_000)}});
        assert_eq!(
            as_admin(&api, "POST", CONFIG_MAPS, &map.to_string())
                .await
                .0,
            201
        );
    }
    let resource = Resource {
        version: "v1".into(),
        resource: "configmaps".into(),
        ..Resource::default()
    };
    let request = ListObjectsRequest {
        resource: Some(resource),
        limit: 10,
        ..Default::default()
    }
    .encode_to_vec();
    let request = full_body([prefix(request.len()), request].concat());
    let response = api
        .handle(call(
            "/caravel.cluster.v1.Objects/ListObjects",
            admin,
            request,
        ))
        .await;
    let frames: Vec<_> = http_body_util::BodyStream::new(response.into_body())
        .map(Result::unwrap)
        .collect()
        .await;
    assert_eq!(
        frames.last().unwrap().trailers_ref().unwrap()["grpc-status"],
        "0"
    );
    let pieces = Vec::from_iter(frames.iter().filter_map(Frame::data_ref).cloned());
    assert!(pieces.iter().all(|piece| piece.len() < 100_000));
    let sent = pieces.concat();
    assert_eq!(sent[..PREFIX_BYTES], prefix(sent.len() - PREFIX_BYTES));
    let list = ListObjectsResponse::decode(&sent[PREFIX_BYTES..]).unwrap();
    assert_eq!(
        (&*list.api_version, &*list.kind, list.objects.len()),
        ("v1", "ConfigMapList", 10)
    );
    assert!(!list.resource_version.is_empty() && !list.r#continue.is_empty());
    let (_, last) = as_admin(&api, "GET", &format!("{CONFIG_MAPS}/m09"), "").await;
    assert_eq!(parse_body(&list.objects[9].clone().into()), last);
}

/// A request takes a seat in API Priority and Fairness only after its body has arrived. So a
/// thousand stalled bodies from one namespace must not delay a request from another namespace.
#[tokio::test(start_paused = true)]
async fn slow_request_bodies_do_not_occupy_priority_and_fairness_seats() {
    let (api, _) = server().await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let rule =
        json!({"apiGroups": ["*"], "resources": ["selfsubjectreviews"], "verbs": ["create"]});
    let role = json!({"metadata": {"name": "r"}, "rules": [rule]});
    let binding = json!({"metadata": {"name": "r"}, "roleRef": {"kind": "ClusterRole", "name": "r"},
        "subjects": [{"kind": "Group", "name": "system:authenticated"}]});
    for (resource, object) in [("clusterroles", role), ("clusterrolebindings", binding)] {
        assert_eq!(
            as_admin(
                &api,
                "POST",
                &format!("{rbac}/{resource}"),
                &object.to_string()
            )
            .await
            .0,
            201
        );
    }
    let review = |namespace: &str, body| {
        let mut user = UserInfo::service_account(namespace, "default", "uid");
        user.groups.push("system:authenticated".into());
        let request = Request::post("/apis/authentication.k8s.io/v1/selfsubjectreviews");
        api.handle(
            request
                .extension(user)
                .extension(anonymous())
                .body(body)
                .unwrap(),
        )
    };
    let mut slow = Vec::from_iter((0..1000).map(|_| review("greedy", unfinished(b"{".to_vec()))));
    assert!(
        slow.iter_mut()
            .all(|request| tokio::task::unconstrained(request).now_or_never().is_none())
    );
    let began = tokio::time::Instant::now();
    let large = format!("{{}}{}", " ".repeat(200_000));
    assert_eq!(review("other", full_body(large)).await.status(), 201);
    assert!(
        began.elapsed().is_zero(),
        "the request had to wait: the paused clock has advanced"
    );
}

#[tokio::test]
async fn deny_service_external_ips_refuses_only_new_addresses() {
    let services = "/api/v1/namespaces/default/services";
    let (permissive, _) = server().await;
    let service = |name: &str| {
        let spec = json!({"ports": [{"port": 80}], "externalIPs": ["192.0.2.1", "192.0.2.2"]});
        json!({"metadata": {"name": name}, "spec": spec}).to_string()
    };
    assert_eq!(
        as_admin(&permissive, "POST", services, &service("old"))
            .await
            .0,
        201
    );
    let mut config =
        test_server::config(permissive.store().clone(), test_server::authority(), None);
    config.admission.deny_service_external_ips = true;
    let denying = ApiServer::new(config).unwrap();
    let (status, refusal) = as_admin(&denying, "POST", services, &service("new")).await;
    let message =
        r#"services "new" is forbidden: Use of external IPs is denied by admission control"#;
    assert_eq!((status, refusal["message"].as_str()), (403, Some(message)));
    // The patches apply in order, so the third adds back an address that the second has removed.
    for (addresses, status) in [
        (json!(["192.0.2.2", "192.0.2.1"]), 200),
        (json!(["192.0.2.2"]), 200),
        (json!(["192.0.2.1"]), 403),
        (json!(null), 200),
    ] {
        let patch = json!({"spec": {"externalIPs": addresses}}).to_string();
        assert_eq!(
            as_admin(&denying, "PATCH", &format!("merge:{services}/old"), &patch)
                .await
                .0,
            status,
            "{patch}"
        );
    }
}

#[tokio::test]
async fn a_watch_holds_a_seat_until_it_has_sent_its_initial_objects() {
    let (api, _) = server().await;
    let everything = json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]});
    let joe = json!([{"kind": "User", "name": "joe", "apiGroup": "rbac.authorization.k8s.io"}]);
    let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "a"});
    for (path, mut object) in [
        (CONFIG_MAPS, json!({})),
        (
            "/apis/rbac.authorization.k8s.io/v1/clusterroles",
            json!({"rules": [everything]}),
        ),
        (
            "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
            json!({"roleRef": role, "subjects": joe}),
        ),
    ] {
        object["metadata"]["name"] = "a".into();
        assert_eq!(
            as_admin(&api, "POST", path, &object.to_string()).await.0,
            201
        );
    }
    let occupied_seats = async || {
        let (_, metrics) = as_admin(&api, "GET", "/metrics", "").await;
        let lines = metrics.as_str().unwrap().lines();
        let gauges = lines
            .filter(|line| line.starts_with("apiserver_flowcontrol_current_executing_requests"));
        let limited = gauges.filter(|line| !line.contains("exempt"));
        limited
            .map(|line| line.rsplit(' ').next().unwrap().parse::<u32>().unwrap())
            .sum::<u32>()
    };
    let over_http = |query: &str| {
        let request = Request::get(format!("{CONFIG_MAPS}?watch=true{query}"));
        request.body(full_body("")).unwrap()
    };
    let message = WatchObjectsRequest {
        resource: Some(Resource {
            group: String::new(),
            version: "v1".into(),
            resource: "configmaps".into(),
        }),
        ..Default::default()
    };
    let message = full_body([prefix(message.encoded_len()), message.encode_to_vec()].concat());
    let over_grpc = Request::post("/caravel.cluster.v1.Objects/WatchObjects");
    let over_grpc = over_grpc.header("content-type", "application/grpc");
    for (mut request, has_initial_objects) in [
        (over_http(""), true),
        (over_grpc.body(message).unwrap(), true),
        (
            over_http("&sendInitialEvents=false&resourceVersionMatch=NotOlderThan"),
            false,
        ),
    ] {
        request
            .extensions_mut()
            .insert(UserInfo::new("joe", &["system:authenticated"]));
        let mut body = api.handle(request).await.into_body();
        assert_eq!(occupied_seats().await, u32::from(has_initial_objects));
        if has_initial_objects {
            body.frame().await.unwrap().unwrap();
        }
        assert!(body.frame().now_or_never().is_none());
        assert_eq!(occupied_seats().await, 0);
    }
}
