//! Endpoints of monitors against one Service and its pod.

use serde_json::{Value, from_value, json};

use crate::Selection;
use crate::monitor::Monitor;

/// The pages, then the findings, a line each.
fn outcome(kind: &str, spec: &Value) -> String {
    let pod = from_value(json!({
        "metadata": {"name": "p", "namespace": "shop", "uid": "u", "labels": {"a.b/c": "d"}},
        "spec": {"nodeName": "n1", "containers": [{"name": "c", "ports": [{"name": "http", "containerPort": 8080}]}]},
        "status": {"phase": "Running", "podIP": "10.0.0.9"},
    })).unwrap();
    let service = from_value(json!({
        "metadata": {"name": "s", "labels": {"team": "t"}},
        "spec": {"ports": [{"name": "web", "port": 80, "targetPort": "http"}, {"name": "bare", "port": 81}]},
    })).unwrap();
    let (json, mut findings) = (json!({"spec": spec}).to_string(), Vec::new());
    let monitor = match Monitor::read(kind, "shop", "m", json.as_bytes(), &mut findings) {
        Ok(monitor) => monitor,
        Err(error) => return error.to_string(),
    };
    let (mut selection, mut findings) = (Selection::default(), findings.into_iter().collect());
    selection.add_pod(
        &monitor,
        monitor.of_services.then_some(&service),
        &pod,
        &mut findings,
    );
    let pages = selection
        .pages
        .values()
        .flatten()
        .map(|page| format!(":{}{} {:?}", page.port, page.path, page.labels).replace('"', ""));
    pages
        .chain(findings.into_iter().map(|finding| finding.message))
        .collect::<Vec<_>>()
        .join("\n")
}

#[test]
fn endpoints() {
    let rule = |rule| json!({"relabelings": [rule]});
    for (mut endpoint, read, expected) in [
        (
            json!({}),
            true,
            ":8080/metrics {container: c, endpoint: web, instance: 10.0.0.9:8080, job: s, service: s}",
        ),
        (
            json!({"port": "bare", "path": "m", "params": {"a": ["1", "&"]}}),
            true,
            ":81/m?a=1&a=%26 ",
        ),
        (
            json!({"port": "", "targetPort": 8080}),
            true,
            "endpoint: 8080",
        ),
        (json!({"port": "", "targetPort": 22}), false, ""),
        (json!({"port": "http"}), false, ""),
        (json!({"port": 80}), false, "[0].port: invalid type"),
        (json!({"path": "/a b"}), false, "[0].path: must be"),
        (json!({"interval": "1m"}), true, "[0].interval: ignored"),
        (json!({"bearerTokenSecret": {"key": ""}}), true, ""),
        (
            json!({"bearerTokenFile": "/t"}),
            false,
            "spec.endpoints[0].bearerTokenFile: not supported",
        ),
        (
            json!({"scheme": "https"}),
            false,
            "insecureSkipVerify: must be true",
        ),
        (
            json!({"scheme": "HTTPS", "tlsConfig": {"insecureSkipVerify": true}}),
            true,
            "",
        ),
        (
            rule(json!({"action": "labelmap", "regex": "__meta_kubernetes_pod_label_(.+)"})),
            true,
            "{a_b_c: d,",
        ),
        (
            rule(
                json!({"sourceLabels": ["__meta_kubernetes_pod_node_name"], "targetLabel": "node"}),
            ),
            true,
            "",
        ),
        (rule(json!({"action": "drop"})), false, ""),
        (
            rule(json!({"targetLabel": "__address__", "replacement": "x"})),
            false,
            "label __address__ is not supported",
        ),
        (
            rule(json!({"targetLabel": "namespace", "replacement": "x"})),
            false,
            "label namespace is not supported",
        ),
        (
            rule(json!({"sourceLabels": ["__meta_kubernetes_node_label_x"]})),
            false,
            "node_label_x is not supported",
        ),
        (
            rule(json!({"action": "keep", "regex": "(a{999}){999}"})),
            false,
            "relabelings[0].regex: ",
        ),
    ] {
        endpoint
            .as_object_mut()
            .unwrap()
            .entry("port")
            .or_insert("web".into());
        let got = outcome(
            "ServiceMonitor",
            &json!({"selector": {}, "endpoints": [endpoint]}),
        );
        assert!(
            got.starts_with(':') == read && got.contains(expected),
            "{endpoint}: {got}"
        );
    }
}

#[test]
fn specs() {
    let twice = json!({"selector": {}, "podTargetLabels": ["a.b/c"], "podMetricsEndpoints": [{"port": "http"}, {"portNumber": 8080}]});
    assert_eq!(
        outcome("PodMonitor", &twice),
        ":8080/metrics {a_b_c: d, container: c, endpoint: http, instance: 10.0.0.9:8080, job: shop/m}"
    );
    for (spec, expected) in [
        (
            json!({"selector": {}, "jobLabel": "team", "targetLabels": ["team"], "endpoints": [{"port": "web"}]}),
            "job: t, service: s, team: t}",
        ),
        (json!({}), "spec.selector: Required value"),
        (
            json!({"selector": {}, "novel": 1}),
            "spec.novel: not supported",
        ),
        (
            json!({"selector": {}, "endpoints": vec![json!({}); 17]}),
            "must have at most 16 items",
        ),
    ] {
        let got = outcome("ServiceMonitor", &spec);
        assert!(got.ends_with(expected), "{got}");
    }
}

#[test]
fn namespaces_share_the_targets_of_a_node() {
    let spec = json!({"spec": {"selector": {}, "podMetricsEndpoints": [{"portNumber": 80, "path": "x".repeat(900)}]}});
    let monitor = Monitor::read(
        "PodMonitor",
        "any",
        "m",
        spec.to_string().as_bytes(),
        &mut Vec::new(),
    )
    .unwrap();
    let mut selection = Selection::default();
    for (position, (namespace, pods)) in [("greedy", 700), ("modest", 5)].into_iter().enumerate() {
        selection.current = position;
        for number in 0..pods {
            let pod = from_value(json!({
                "metadata": {"name": "p", "namespace": namespace, "uid": format!("{namespace}{number}")},
                "spec": {"nodeName": "n1", "containers": [{"name": "c", "ports": [{"containerPort": 80}]}]},
                "status": {"phase": "Running", "podIP": "10.0.0.9"},
            })).unwrap();
            selection.add_pod(&monitor, None, &pod, &mut Default::default());
        }
    }
    assert_eq!(Vec::from_iter(selection.share_nodes()), [0]);
    let pages = &selection.pages["n1"];
    assert_eq!(
        pages
            .iter()
            .filter(|page| page.pod_uid.starts_with("modest"))
            .count(),
        5
    );
    assert!(pages.iter().map(prost::Message::encoded_len).sum::<usize>() <= 512 * 1024);
}
