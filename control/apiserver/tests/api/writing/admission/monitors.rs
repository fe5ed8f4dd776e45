//! Tests that a PodMonitor reaches only what the user who sets its spec is allowed to.

use super::*;
use crate::support::ask::define;

const GROUP: &str = "monitoring.coreos.com";

#[tokio::test]
async fn a_monitor_needs_the_permissions_for_its_secrets_and_namespaces() {
    let api = api().await;
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let definition = json!({"metadata": {"name": format!("podmonitors.{GROUP}")}, "spec": {
        "group": GROUP, "scope": "Namespaced", "names": {"plural": "podmonitors", "kind": "PodMonitor"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
    }});
    define(&api, &definition).await;
    let write_monitors =
        json!({"verbs": ["*"], "apiGroups": [GROUP], "resources": ["podmonitors"]});
    let list_pods = json!({"verbs": ["list"], "apiGroups": [""], "resources": ["pods"]});
    let read_secret = json!({"verbs": ["get"], "apiGroups": [""], "resources": ["secrets"], "resourceNames": ["mine"]});
    for (namespace, rules) in [
        ("default", vec![&write_monitors, &read_secret]),
        ("shared", vec![&write_monitors, &list_pods]),
        ("viewed", vec![&list_pods]),
        ("unseen", vec![&write_monitors]),
    ] {
        post(
            &api,
            "/api/v1/namespaces",
            json!({"metadata": {"name": namespace}}),
        )
        .await;
        for rule in rules {
            grant(&api, namespace, rule.clone()).await;
        }
    }
    let monitors = format!("/apis/{GROUP}/v1/namespaces/default/podmonitors");
    let monitor = |spec: &Value| json!({"apiVersion": format!("{GROUP}/v1"), "kind": "PodMonitor", "metadata": {"name": "a"}, "spec": spec});
    let with_secret = |name: &str| json!({"podMetricsEndpoints": [{"bearerTokenSecret": {"name": name, "key": "k"}}]});
    let selecting = |name: &str| json!({"namespaceSelector": {"matchNames": ["default", name]}});
    for (spec, expected) in [
        (with_secret("mine"), 201),
        (with_secret("other"), 403),
        (selecting("shared"), 201),
        (selecting("viewed"), 403),
        (selecting("unseen"), 403),
        (selecting(""), 403),
        (json!({"namespaceSelector": {"any": true}}), 403),
    ] {
        let dry_run = format!("{monitors}?dryRun=All");
        let (status, _) = post_as(&api, tenant(), &dry_run, monitor(&spec)).await;
        assert_eq!(status, expected, "{spec}");
    }
    create(&api, &monitors, monitor(&with_secret("other"))).await;
    for (patch, expected) in [
        (json!({"metadata": {"labels": {"a": "b"}}}), 200),
        (
            json!({"spec": {"selector": {"matchLabels": {"app": "mine"}}}}),
            403,
        ),
    ] {
        let status = patch_as(&api, tenant(), &format!("{monitors}/a"), &patch).await;
        assert_eq!(status, expected, "{patch}");
    }
}
