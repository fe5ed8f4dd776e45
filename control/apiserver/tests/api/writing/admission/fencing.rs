//! Tests the admission of the annotation `caravel.io/fencing`.

use super::*;

const PODS: &str = "/api/v1/namespaces/default/pods";

fn annotated(value: Option<&str>) -> Value {
    json!({"metadata": {"annotations": {"caravel.io/fencing": value}}})
}

#[tokio::test]
async fn a_mistyped_value_is_refused_unless_it_is_a_copy_or_already_stored() {
    let api = api().await;
    let mut pod = annotated(Some("true"));
    pod["spec"] = json!({"containers": [{"name": "a", "image": "a"}]});
    let template = json!({"metadata": {"name": "a"}, "template": pod});
    let (status, refusal) = post(&api, "/api/v1/namespaces/default/podtemplates", template).await;
    let field = refusal["details"]["causes"][0]["field"].as_str();
    assert_eq!(
        (status, field),
        (
            422,
            Some("template.metadata.annotations[caravel.io/fencing]")
        )
    );

    pod["metadata"]["name"] = "a".into();
    assert_eq!(post(&api, PODS, pod.clone()).await.0, 422);
    let controller = UserInfo::new(
        "system:serviceaccount:kube-system:job-controller",
        &["system:masters"],
    );
    assert_eq!(post_as(&api, controller, PODS, pod).await.0, 201);
    let label = json!({"metadata": {"labels": {"a": "b"}}});
    assert_eq!(
        patch_as(&api, admin(), &format!("{PODS}/a"), &label).await,
        200
    );
}

#[tokio::test]
async fn a_pod_that_may_run_unreported_cannot_opt_in() {
    let api = api().await;
    let spec = json!({"nodeName": "n", "containers": [{"name": "a", "image": "a"}]});
    create(&api, PODS, json!({"metadata": {"name": "a"}, "spec": spec})).await;
    for (subresource, patch, expected) in [
        ("", annotated(Some("lease")), 422),
        ("/status", annotated(Some("lease")), 422),
        (
            "/status",
            json!({"status": {"startTime": "2020-01-01T00:00:00Z"}}),
            200,
        ),
        ("", annotated(Some("lease")), 200),
        ("", annotated(None), 200),
    ] {
        let status = patch_as(&api, admin(), &format!("{PODS}/a{subresource}"), &patch).await;
        assert_eq!(status, expected, "{subresource} {patch}");
    }
}
