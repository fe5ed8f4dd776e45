//! Tests the autoscaler's requests to the metrics APIs, and the parsing of their responses.

use serde_json::json;

use super::*;
use crate::autoscaling::fake::FakeApi;
use crate::testing::cluster;

const TIMESTAMP: &str = "2026-01-01T00:00:00Z";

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

/// Converts a result to JSON: a single value in thousandths, a sample for each pod, or the error.
fn as_json(result: Result<Reading, String>) -> Value {
    match result {
        Ok(Reading::Value(milli)) => milli.into(),
        Ok(Reading::Pods(samples)) => samples
            .into_iter()
            .map(|(pod, sample)| {
                let window_seconds = sample.window.as_secs();
                (
                    pod,
                    json!({"milli": sample.value, "window_seconds": window_seconds}),
                )
            })
            .collect(),
        Err(error) => error.into(),
    }
}

struct Case {
    /// The metric in the HorizontalPodAutoscaler's spec.
    metric: Value,
    /// The start of the path at which the fake API responds with `items`.
    path: String,
    items: Value,
    /// The result, in the form of [`as_json`].
    expected: Value,
}

async fn assert_readings(cases: Vec<Case>) {
    for case in cases {
        let result = read_one(&case.path, json!({"items": case.items}), case.metric).await;
        assert_eq!(as_json(result), case.expected, "{}", case.path);
    }
}

#[tokio::test]
async fn metrics_are_requested_at_the_same_paths_as_upstream() {
    assert_readings(resource_cases()).await;
    assert_readings(custom_cases()).await;
    assert_readings(external_cases()).await;
}

fn resource_cases() -> Vec<Case> {
    let path = "/apis/metrics.k8s.io/v1beta1/namespaces/n/pods?labelSelector=app%3Dweb%2Ctier%20in%20%28a%2Cb%29";
    let cpu_metric = json!({"type": "Resource", "resource": {"name": "cpu", "target": {}}});
    let container = |name: &str, cpu: Option<&str>| json!({"name": name, "usage": {"cpu": cpu}});
    let pod = |name: &str, containers: Value| json!({"metadata": {"name": name}, "timestamp": TIMESTAMP, "window": "15.5s", "containers": containers});
    vec![
        // The containers of a pod are summed. A pod without a usage is left out.
        Case {
            metric: cpu_metric.clone(),
            path: path.to_owned(),
            items: json!([
                pod(
                    "a",
                    json!([container("c", Some("250m")), container("c", Some("1"))])
                ),
                pod("b", json!([container("c", None)])),
                pod("c", json!([]))
            ]),
            expected: json!({"a": {"milli": 1250, "window_seconds": 15}}),
        },
        // Only the container `d` counts.
        Case {
            metric: json!({"type": "ContainerResource", "containerResource": {"name": "cpu", "container": "d", "target": {}}}),
            path: path.to_owned(),
            items: json!([pod(
                "a",
                json!([container("c", Some("1")), container("d", Some("3"))])
            )]),
            expected: json!({"a": {"milli": 3000, "window_seconds": 15}}),
        },
        Case {
            metric: cpu_metric.clone(),
            path: path.to_owned(),
            items: json!([]),
            expected: json!(
                "unable to get metrics for resource cpu: no metrics returned from resource metrics API"
            ),
        },
        // The fake responds only at another path, as if no metrics API were installed.
        Case {
            metric: cpu_metric,
            path: "/nothing".to_owned(),
            items: json!([]),
            expected: json!(
                "unable to get metrics for resource cpu: unable to fetch metrics from resource metrics API: the server could not find the requested resource (get pods.metrics.k8s.io)"
            ),
        },
    ]
}

fn custom_cases() -> Vec<Case> {
    let prefix = "/apis/custom.metrics.k8s.io/v1beta2/namespaces/n/";
    let item = |name: &str, value: &str| json!({"describedObject": {"name": name}, "timestamp": TIMESTAMP, "windowSeconds": 30, "value": value});
    let object_metric = |kind: &str, version: &str| json!({"type": "Object", "object": {"describedObject": {"kind": kind, "name": "o", "apiVersion": version}, "metric": {"name": "m"}, "target": {}}});
    vec![
        Case {
            metric: json!({"type": "Pods", "pods": {"metric": {"name": "m"}, "target": {}}}),
            path: format!(
                "{prefix}pods/*/m?labelSelector=app%3Dweb%2Ctier%20in%20%28a%2Cb%29&metricLabelSelector="
            ),
            items: json!([item("a", "2"), item("b", "500m")]),
            expected: json!({
                "a": {"milli": 2000, "window_seconds": 30},
                "b": {"milli": 500, "window_seconds": 30},
            }),
        },
        Case {
            metric: object_metric("Service", "v1"),
            path: format!("{prefix}services/o/m?"),
            items: json!([item("o", "7")]),
            expected: json!(7000),
        },
        Case {
            metric: object_metric("Deployment", "apps/v1"),
            path: format!("{prefix}deployments.apps/o/m?"),
            items: json!([item("o", "7"), item("p", "8")]),
            expected: json!(
                "unable to get metric m on Deployment n/o: the custom metrics API server returned 2 results when we asked for exactly one"
            ),
        },
        // The metric is read for the autoscaler's own namespace `n`, although it names `o`.
        Case {
            metric: object_metric("Namespace", "v1"),
            path: format!("{prefix}metrics/m?"),
            items: json!([item("n", "9")]),
            expected: json!(9000),
        },
    ]
}

fn external_cases() -> Vec<Case> {
    let path = "/apis/external.metrics.k8s.io/v1beta1/namespaces/n/q?labelSelector=a%3Db";
    let metric = json!({"type": "External", "external": {"metric": {"name": "q", "selector": {"matchLabels": {"a": "b"}}}, "target": {}}});
    vec![
        // The values are summed.
        Case {
            metric: metric.clone(),
            path: path.to_owned(),
            items: json!([{"value": "1"}, {"value": "2"}]),
            expected: json!(3000),
        },
        Case {
            metric,
            path: path.to_owned(),
            items: json!([{"value": "NaN"}]),
            expected: json!(
                "unable to get external metric n/q/&LabelSelector{MatchLabels:map[string]string{a: b,},MatchExpressions:[]LabelSelectorRequirement{},}: the value \"NaN\" was returned: quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'"
            ),
        },
    ]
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
    let pods_metric = json!({"type": "Pods", "pods": {"metric": {"name": "m"}}});
    let external_metric = json!({"type": "External", "external": {"metric": {"name": "m"}}});
    let item = |value: &str| json!({"describedObject": {"name": "a"}, "timestamp": TIMESTAMP, "value": value});
    // The pod has one container, which is named like the pod.
    let pod = |name: &str| json!({"metadata": {"name": name}, "timestamp": TIMESTAMP, "containers": [{"name": name, "usage": {"cpu": "1"}}]});
    let custom_path = "/apis/custom.metrics.k8s.io/v1beta2";
    let cases = vec![
        // A custom metric without a window gets the default of 60 seconds.
        Case {
            metric: pods_metric.clone(),
            path: custom_path.to_owned(),
            items: json!([item("0")]),
            expected: json!({"a": {"milli": 0, "window_seconds": 60}}),
        },
        Case {
            metric: pods_metric,
            path: custom_path.to_owned(),
            items: json!([]),
            expected: json!("unable to get metric m: no metrics returned from custom metrics API"),
        },
        Case {
            metric: external_metric.clone(),
            path: EXTERNAL.to_owned(),
            items: json!([item("0"), item("0")]),
            expected: json!(0),
        },
        // The sum saturates.
        Case {
            metric: external_metric.clone(),
            path: EXTERNAL.to_owned(),
            items: json!([item("5P"), item("5P")]),
            expected: json!(i64::MAX),
        },
        Case {
            metric: external_metric,
            path: EXTERNAL.to_owned(),
            items: json!([]),
            expected: json!(
                "unable to get external metric n/m/nil: no metrics returned from external metrics API"
            ),
        },
        // Pods without the container `d` are left out. A resource metric has no default window.
        Case {
            metric: json!({"type": "ContainerResource", "containerResource": {"name": "cpu", "container": "d"}}),
            path: RESOURCE.to_owned(),
            items: json!([pod("c"), pod("d"), {"containers": []}]),
            expected: json!({"d": {"milli": 1000, "window_seconds": 0}}),
        },
    ];
    assert_readings(cases).await;
}
