//! Tests that the server still accepts requests that earlier releases accepted, and can update
//! objects that earlier releases stored.

use caravel_api::{Encoded, Kind};
use caravel_apiserver::full_body;
use caravel_auth::UserInfo;
use caravel_store::{Change, Expect, Txn};
use k8s_openapi::api::storage::v1::CSIDriver;

use crate::server::{authority, server};
use crate::support::ask::{as_admin, with_default_namespace};

#[tokio::test]
async fn old_requests_are_accepted_with_a_warning() {
    let api = with_default_namespace(server(authority(), None).await).await;
    let pod = |field| {
        format!("spec: {{hostnameOverride: a, {field}: true, containers: [{{name: a, image: a}}]}}")
    };
    for (path, body, warning) in [
        (
            "configmaps?timeout=30",
            "",
            "timeout in the request URL is ignored",
        ),
        ("configmaps", "data: {n: a, off: b}", "key off is read as"),
        (
            "pods",
            &pod("hostNetwork"),
            "spec.hostnameOverride: ignored",
        ),
        (
            "pods",
            &pod("setHostnameAsFQDN"),
            "spec.setHostnameAsFQDN: ignored",
        ),
    ] {
        let request = http::Request::post(format!("/api/v1/namespaces/default/{path}"))
            .header("content-type", "application/yaml")
            .extension(UserInfo::new("admin", &["system:masters"]))
            .body(full_body(format!("metadata: {{generateName: a}}\n{body}")));
        let response = api.handle(request.unwrap()).await;
        let headers = format!("{:?}", response.headers());
        assert_eq!(response.status(), 201, "{path} {body}");
        assert!(headers.contains(warning), "{headers}");
    }
}

#[tokio::test]
async fn an_object_that_was_stored_without_defaults_can_be_updated() {
    let api = server(authority(), None).await;
    let stored = br#"{"apiVersion":"storage.k8s.io/v1","kind":"CSIDriver","metadata":{"name":"a","uid":"a","generation":1},"spec":{"podInfoOnMount":true}}"#;
    let put = Change::Put {
        key: CSIDriver::resource_type().key("", "a"),
        expect: Expect::Absent,
        object: Encoded::new(stored.to_vec()).unwrap(),
    };
    api.store().commit(Txn::new().with(put)).await.unwrap();
    // `attachRequired` is immutable, and the stored object lacks its default of true. Setting it to
    // false must be refused, but an unrelated update must succeed and fill in the default. The
    // prefix `merge:` makes the request a JSON merge patch.
    let path = "merge:/apis/storage.k8s.io/v1/csidrivers/a";
    assert_eq!(
        as_admin(&api, "PATCH", path, r#"{"spec":{"attachRequired":false}}"#)
            .await
            .0,
        422
    );
    let (_, driver) = as_admin(&api, "PATCH", path, r#"{"metadata":{"labels":{"a":"b"}}}"#).await;
    assert_eq!(driver["spec"]["attachRequired"], true, "{driver}");
}
