//! Tests which responses are encoded as protobuf, and that they have the same content as in JSON.
//!
//! `MEDIA_TYPE` is protobuf's media type.

use crate::server::{authority, server};
use crate::support::ask::{as_admin, with_default_namespace};
use caravel_apiserver::{ApiServer, Body, full_body};
use caravel_auth::UserInfo;
use caravel_protobuf::{MEDIA_TYPE, WATCH_MEDIA_TYPE, from_json, to_json, watch_frame};
use http::{Request, Response};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use std::sync::Arc;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

async fn send(
    api: &Arc<ApiServer>,
    method: &str,
    path: &str,
    accept: &str,
    body: Option<Value>,
) -> Response<Body> {
    let body = body.map(|body| from_json(body.to_string().as_bytes()).unwrap());
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header("accept", accept)
        .header("content-type", MEDIA_TYPE)
        .extension(UserInfo::new("admin", &["system:masters"]))
        .body(full_body(body.unwrap_or_default()));
    api.handle(request.unwrap()).await
}

async fn decoded(response: Response<Body>) -> (u16, Value) {
    assert_eq!(response.headers()["content-type"], MEDIA_TYPE);
    let status = response.status().as_u16();
    let bytes = response.into_body().collect().await.unwrap().to_bytes();
    (
        status,
        serde_json::from_slice(&to_json(&bytes, usize::MAX).unwrap()).unwrap(),
    )
}

async fn create(api: &Arc<ApiServer>, name: &str) -> Value {
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"k": "v"}});
    let (status, created) =
        decoded(send(api, "POST", CONFIG_MAPS, MEDIA_TYPE, Some(map)).await).await;
    assert_eq!(status, 201, "{created}");
    created
}

#[tokio::test]
async fn objects_lists_and_errors_equal_their_json() {
    let api = with_default_namespace(server(authority(), None).await).await;
    let created = create(&api, "a").await;
    create(&api, "b").await;
    for suffix in ["/a", "", "?labelSelector=none", "/absent", "?limit=x"] {
        let path = format!("{CONFIG_MAPS}{suffix}");
        let protobuf = decoded(send(&api, "GET", &path, MEDIA_TYPE, None).await).await;
        let (status, mut expected) = as_admin(&api, "GET", &path, "").await;
        // Protobuf cannot represent an empty list, so remove empty lists from the JSON.
        expected
            .as_object_mut()
            .unwrap()
            .retain(|_, value| *value != json!([]));
        assert_eq!(protobuf, (status, expected), "{path}");
    }
    let (_, list) = as_admin(&api, "GET", CONFIG_MAPS, "").await;
    assert_eq!(
        list["items"][0],
        json!({"metadata": created["metadata"], "data": {"k": "v"}})
    );

    let accept = format!("{MEDIA_TYPE};as=PartialObjectMetadataList;g=meta.k8s.io;v=v1");
    let (_, list) = decoded(send(&api, "GET", CONFIG_MAPS, &accept, None).await).await;
    assert_eq!(list["kind"], "PartialObjectMetadataList");
    assert_eq!(list["items"][0], json!({"metadata": created["metadata"]}));
}

#[tokio::test]
async fn a_watch_sends_length_prefixed_frames() {
    let api = with_default_namespace(server(authority(), None).await).await;
    create(&api, "before").await;
    let response = send(
        &api,
        "GET",
        &format!("{CONFIG_MAPS}?watch=true"),
        MEDIA_TYPE,
        None,
    )
    .await;
    assert_eq!(response.headers()["content-type"], WATCH_MEDIA_TYPE);
    let mut body = response.into_body();
    for name in ["before", "after"] {
        if name == "after" {
            create(&api, name).await;
        }
        let stored = send(
            &api,
            "GET",
            &format!("{CONFIG_MAPS}/{name}"),
            "application/json",
            None,
        )
        .await;
        let stored = stored.into_body().collect().await.unwrap().to_bytes();
        let frame = body.frame().await.unwrap().unwrap().into_data().unwrap();
        assert_eq!(frame, watch_frame("ADDED", &stored).unwrap());
    }
}

#[tokio::test]
async fn crds_are_served_as_protobuf_but_tables_and_custom_resources_are_not() {
    let api = with_default_namespace(server(authority(), None).await).await;
    let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "additionalProperties": {"type": "array", "items": {"type": "integer", "default": 1}}}}});
    let crd = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "boats.example.com"},
        "spec": {"group": "example.com", "scope": "Cluster", "names": {"plural": "boats", "kind": "Boat"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]}});
    let (status, created) = decoded(send(&api, "POST", CRDS, MEDIA_TYPE, Some(crd)).await).await;
    assert_eq!(
        (
            status,
            &created["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
        ),
        (201, &schema)
    );

    let table = format!("{MEDIA_TYPE};as=Table;g=meta.k8s.io;v=v1");
    for (path, accept, status) in [
        (CONFIG_MAPS, &*table, 406),
        ("/apis/example.com/v1/boats", MEDIA_TYPE, 406),
        ("/version", MEDIA_TYPE, 200),
    ] {
        let response = send(&api, "GET", path, accept, None).await;
        assert_eq!(response.status(), status, "{path}");
        assert_eq!(
            response.headers()["content-type"],
            "application/json",
            "{path}"
        );
    }
}
