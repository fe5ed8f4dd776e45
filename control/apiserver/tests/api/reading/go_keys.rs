//! Kubernetes' Go types write some keys even when they are unset, such as `"lastTimestamp":null`,
//! and clients rely on that. This tests that a create, a get, a list and a watch all return those
//! keys, and that sending the keys back changes nothing.
//!
//! A prefix of a request's path, such as `merge:`, selects the patch type.

use caravel_apiserver::full_body;
use caravel_auth::UserInfo;
use http::Request;
use http_body_util::BodyExt as _;
use serde_json::json;

use crate::server;
use crate::support::ask::{as_admin, parse_body, with_default_namespace};

#[tokio::test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
async fn responses_have_unset_keys_and_sending_them_back_changes_nothing() {
    let api = with_default_namespace(server::server(server::authority(), None).await).await;
    let env = json!([{"name": "A", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu"}}}]);
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i", "env": env}]}});
    let deployment =
        json!({"spec": {"selector": {"matchLabels": {"a": "b"}}, "template": template}});
    let divisor = "/spec/template/spec/containers/0/env/0/valueFrom/resourceFieldRef/divisor";
    // `pointer` is the JSON pointer of a key that `object` does not set, and `expected` is the
    // value that responses must have there.
    for (group, plural, mut object, pointer, expected) in [
        (
            "api/v1",
            "events",
            json!({"involvedObject": {"namespace": "default"}}),
            "/lastTimestamp",
            json!(null),
        ),
        (
            "api/v1",
            "limitranges",
            json!({}),
            "/spec",
            json!({"limits": null}),
        ),
        (
            "apis/apps/v1",
            "deployments",
            deployment,
            divisor,
            json!("0"),
        ),
        (
            "apis/coordination.k8s.io/v1",
            "leases",
            json!({}),
            "/spec",
            json!({}),
        ),
        (
            "apis/rbac.authorization.k8s.io/v1",
            "roles",
            json!({}),
            "/rules",
            json!(null),
        ),
    ] {
        let collection = format!("/{group}/namespaces/default/{plural}");
        object["metadata"] = json!({"name": "a"});
        let revision =
            as_admin(&api, "GET", &collection, "").await.1["metadata"]["resourceVersion"].take();
        let (_, created) = as_admin(&api, "POST", &collection, &object.to_string()).await;
        let watch = Request::get(format!(
            "{collection}?watch=1&resourceVersion={}",
            revision.as_str().unwrap()
        ));
        let watch = watch
            .extension(UserInfo::new("admin", &["system:masters"]))
            .body(full_body(""))
            .unwrap();
        let frame = api
            .handle(watch)
            .await
            .into_body()
            .frame()
            .await
            .unwrap()
            .unwrap();
        for shown in [
            &created,
            &as_admin(&api, "GET", &format!("{collection}/a"), "")
                .await
                .1,
            &as_admin(&api, "GET", &collection, "").await.1["items"][0],
            &parse_body(frame.data_ref().unwrap())["object"],
        ] {
            assert_eq!(shown.pointer(pointer), Some(&expected), "{shown}");
        }
        let (_, replaced) = as_admin(
            &api,
            "PUT",
            &format!("{collection}/a"),
            &created.to_string(),
        )
        .await;
        assert_eq!(replaced, created);
    }

    // An empty selector differs from an absent one, so it must be kept.
    let budgets = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
    as_admin(&api, "POST", budgets, r#"{"metadata": {"name": "a"}}"#).await;
    let (_, budget) = as_admin(
        &api,
        "PATCH",
        &format!("merge:{budgets}/a"),
        r#"{"spec": {"selector": {}}}"#,
    )
    .await;
    assert_eq!(budget["spec"], json!({"selector": {}}));

    // A JSON Patch may refer to a key that exists only in responses, here the Lease's `spec`.
    let patch = json!([{"op": "add", "path": "/spec/holderIdentity", "value": "me"}]).to_string();
    let (_, lease) = as_admin(
        &api,
        "PATCH",
        "json:/apis/coordination.k8s.io/v1/namespaces/default/leases/a",
        &patch,
    )
    .await;
    assert_eq!(lease["spec"], json!({"holderIdentity": "me"}));
    let (_, event) = as_admin(
        &api,
        "GET",
        "/apis/events.k8s.io/v1/namespaces/default/events/a",
        "",
    )
    .await;
    assert_eq!(event.get("deprecatedSource"), Some(&json!({})), "{event}");
}
