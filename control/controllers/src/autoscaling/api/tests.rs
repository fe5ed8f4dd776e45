//! Tests the autoscaler's requests to the metrics APIs, and the parsing of their responses.

use serde_json::json;

use super::*;
use crate::autoscaling::fake::FakeApi;
use crate::testing::cluster;

const AT: &str = "2026-01-01T00:00:00Z";

/// Reads `metric` from a fake API that returns `response` for every path that starts with `path`.
async fn read_one(path: &str, response: Value, metric: Value) -> Result<Reading, String> {
    let (store, executor) = cluster(&[] as &[&str]).await;
    let api = FakeApi::new(store, executor);
    api.set_response(
        "/apis/custom.metrics.k8s.io",
        json!({"preferredVersion": {"version": "v1beta2"}}),
    );
    api.set_response(path, response);
    let spec = serde_json::from_value(metric).unwrap();
    let selector = Selector::parse("app=web,tier in (a,b)").unwrap();
    read(&*api, "n", &selector, &spec).await
}

/// Converts a result to JSON: a single value, a map from each pod to its value and its window in
/// seconds, or the error. Values are in thousandths.
fn values(found: Result<Reading, String>) -> Value {
    match found {
        Ok(Reading::Value(value)) => value.into(),
        Ok(Reading::Pods(samples)) => samples
            .into_iter()
            .map(|(name, sample)| (name, json!([sample.value, sample.window.as_secs()])))
            .collect(),
        Err(error) => error.into(),
    }
}

#[tokio::test]
async fn metrics_are_requested_at_the_same_paths_as_upstream() {
    let pods = "/apis/metrics.k8s.io/v1beta1/namespaces/n/pods?labelSelector=app%3Dweb%2Ctier%20in%20%28a%2Cb%29";
    let usage = |cpu: Value| json!({"name": "c", "usage": {"cpu": cpu}});
    let pod = |name: &str, containers: Value| json!({"metadata": {"name": name}, "timestamp": AT, "window": "15.5s", "containers": containers});
    let resource = json!({"type": "Resource", "resource": {"name": "cpu", "target": {}}});
    let container = json!({"type": "ContainerResource", "containerResource": {"name": "cpu", "container": "d", "target": {}}});
    let custom_value = |name: &str, value: &str| json!({"describedObject": {"name": name}, "timestamp": AT, "windowSeconds": 30, "value": value});
    let object = |kind: &str, version: &str| json!({"type": "Object", "object": {"describedObject": {"kind": kind, "name": "o", "apiVersion": version}, "metric": {"name": "m"}, "target": {}}});
    let external = json!({"type": "External", "external": {"metric": {"name": "q", "selector": {"matchLabels": {"a": "b"}}}, "target": {}}});
    let custom = "/apis/custom.metrics.k8s.io/v1beta2/namespaces/n/";
    for (path, items, metric, want) in [
        (
            pods.to_owned(),
            json!([
                pod("a", json!([usage("250m".into()), usage("1".into())])),
                pod("b", json!([usage(Value::Null)])),
                pod("c", json!([]))
            ]),
            resource.clone(),
            json!({"a": [1250, 15]}),
        ),
        (
            pods.to_owned(),
            json!([pod(
                "a",
                json!([usage("1".into()), {"name": "d", "usage": {"cpu": "3"}}])
            )]),
            container,
            json!({"a": [3000, 15]}),
        ),
        (
            pods.to_owned(),
            json!([]),
            resource.clone(),
            json!(
                "unable to get metrics for resource cpu: no metrics returned from resource metrics API"
            ),
        ),
        (
            format!(
                "{custom}pods/*/m?labelSelector=app%3Dweb%2Ctier%20in%20%28a%2Cb%29&metricLabelSelector="
            ),
            json!([custom_value("a", "2"), custom_value("b", "500m")]),
            json!({"type": "Pods", "pods": {"metric": {"name": "m"}, "target": {}}}),
            json!({"a": [2000, 30], "b": [500, 30]}),
        ),
        (
            format!("{custom}services/o/m?"),
            json!([custom_value("o", "7")]),
            object("Service", "v1"),
            json!(7000),
        ),
        (
            format!("{custom}deployments.apps/o/m?"),
            json!([custom_value("o", "7"), custom_value("p", "8")]),
            object("Deployment", "apps/v1"),
            json!(
                "unable to get metric m on Deployment n/o: the custom metrics API server returned 2 results when we asked for exactly one"
            ),
        ),
        (
            format!("{custom}metrics/m?"),
            json!([custom_value("n", "9")]),
            object("Namespace", "v1"),
            json!(9000),
        ),
        (
            "/apis/external.metrics.k8s.io/v1beta1/namespaces/n/q?labelSelector=a%3Db".to_owned(),
            json!([{"value": "1"}, {"value": "2"}]),
            external.clone(),
            json!(3000),
        ),
        (
            "/apis/external.metrics.k8s.io/v1beta1/namespaces/n/q?labelSelector=a%3Db".to_owned(),
            json!([{"value": "NaN"}]),
            external.clone(),
            json!(
                "unable to get external metric n/q/&LabelSelector{MatchLabels:map[string]string{a: b,},MatchExpressions:[]LabelSelectorRequirement{},}: the value \"NaN\" was returned: quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'"
            ),
        ),
        (
            "/nothing".to_owned(),
            json!([]),
            resource,
            json!(
                "unable to get metrics for resource cpu: unable to fetch metrics from resource metrics API: the server could not find the requested resource (get pods.metrics.k8s.io)"
            ),
        ),
    ] {
        let found = read_one(&path, json!({"items": items}), metric).await;
        assert_eq!(values(found), want, "{path}");
    }
}

#[tokio::test]
async fn the_scale_path_of_a_custom_kind_is_found_through_discovery() {
    let (store, executor) = cluster(&[] as &[&str]).await;
    let api = FakeApi::new(store, executor);
    api.set_response(
        "/apis/example.com",
        json!({"versions": [{"version": "v2"}]}),
    );
    api.set_response("/apis/example.com/v2", json!({"resources": [{"name": "mills/scale", "kind": "Scale"}, {"name": "mills", "kind": "Mill"}]}));
    for (version, kind, want) in [
        (
            "apps/v1",
            "Deployment",
            Ok("/apis/apps/v1/namespaces/n/deployments/x/scale"),
        ),
        (
            "example.com/v2",
            "Mill",
            Ok("/apis/example.com/v2/namespaces/n/mills/x/scale"),
        ),
        (
            "example.com/v2",
            "Fan",
            Err("no matches for kind \"Fan\" in group \"example.com\""),
        ),
        (
            "nowhere/v1",
            "Mill",
            Err("no matches for kind \"Mill\" in group \"nowhere\""),
        ),
    ] {
        let target = CrossVersionObjectReference {
            api_version: Some(version.to_owned()),
            kind: kind.to_owned(),
            name: "x".to_owned(),
        };
        let found = scale_path(&*api, "n", &target).await;
        assert_eq!(
            found.as_deref().map_err(String::as_str),
            want,
            "{version} {kind}"
        );
    }
}

#[tokio::test]
async fn empty_zero_partial_and_huge_responses() {
    let pods = json!({"type": "Pods", "pods": {"metric": {"name": "m"}}});
    let external = json!({"type": "External", "external": {"metric": {"name": "m"}}});
    let container = json!({"type": "ContainerResource", "containerResource": {"name": "cpu", "container": "d"}});
    let item =
        |value: &str| json!({"describedObject": {"name": "a"}, "timestamp": AT, "value": value});
    let pod = |name: &str| json!({"metadata": {"name": name}, "timestamp": AT, "containers": [{"name": name, "usage": {"cpu": "1"}}]});
    let custom = "/apis/custom.metrics.k8s.io/v1beta2";
    for (path, metric, items, expected) in [
        (custom, &pods, json!([item("0")]), json!({"a": [0, 60]})),
        (
            custom,
            &pods,
            json!([]),
            json!("unable to get metric m: no metrics returned from custom metrics API"),
        ),
        (EXTERNAL, &external, json!([item("0"), item("0")]), json!(0)),
        (
            EXTERNAL,
            &external,
            json!([item("5P"), item("5P")]),
            json!(i64::MAX),
        ),
        (
            EXTERNAL,
            &external,
            json!([]),
            json!(
                "unable to get external metric n/m/nil: no metrics returned from external metrics API"
            ),
        ),
        (
            RESOURCE,
            &container,
            json!([pod("c"), pod("d"), {"containers": []}]),
            json!({"d": [1000, 0]}),
        ),
    ] {
        let found = read_one(path, json!({"items": items}), metric.clone()).await;
        assert_eq!(values(found), expected);
    }
}
