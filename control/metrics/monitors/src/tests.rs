//! Tests which scrape targets (`pages`) and warnings (`findings`) result from ServiceMonitors and
//! PodMonitors. Most tests use one Service and its pod, in the namespace `shop`.

use std::net::SocketAddr;

use serde_json::{Value, from_value, json};

use crate::Selection;
use crate::error::Cause;
use crate::monitor::Monitor;
use crate::reference::{Namespace, Source};
use crate::selection::{MAX_RELABELED_BYTES, ResolvedMonitor};

/// A namespace with the Service `login`, and the Secret `s`, in which the value of each key is the
/// key's own name.
struct Shop;

impl Namespace for Shop {
    fn name(&self) -> &str {
        "shop"
    }

    fn value(&self, source: Source, name: &str, key: &str) -> Result<Option<Vec<u8>>, Cause> {
        Ok((source == Source::Secret && name == "s").then(|| key.into()))
    }

    fn backend(&self, service: &str, port: u16) -> Result<Option<SocketAddr>, Cause> {
        Ok((service == "login").then(|| ([10, 0, 0, 7], port).into()))
    }
}

/// Applies a monitor in `shop` to the Service and its pod. Returns a line `:PORT/PATH {LABELS}` for
/// each target, and then a line for each warning. If the monitor cannot be parsed, the error is
/// returned instead.
fn outcome(kind: &str, spec: &Value) -> String {
    outcome_in("shop", kind, spec)
}

/// Like `outcome`, for a monitor in any namespace.
fn outcome_in(namespace: &str, kind: &str, spec: &Value) -> String {
    outcome_after(&mut Selection::default(), namespace, kind, spec)
}

/// Like `outcome_in`, but adds to an existing `selection`.
fn outcome_after(selection: &mut Selection, namespace: &str, kind: &str, spec: &Value) -> String {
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
    let monitor = match Monitor::read(kind, namespace, "m", json.as_bytes(), &mut findings) {
        Ok(monitor) => monitor,
        Err(error) => return error.to_string(),
    };
    let mut findings = findings.into_iter().collect();
    selection.add_pod(
        &ResolvedMonitor::new(&monitor, &Shop, &mut findings),
        monitor.is_service_monitor.then_some(&service),
        &pod,
        &mut findings,
    );
    let pages = selection.pages.values().flatten().map(|scrape_config| {
        format!(
            ":{}{} {:?}",
            scrape_config.port, scrape_config.path, scrape_config.labels
        )
        .replace('"', "")
    });
    pages
        .chain(findings.into_iter().map(|finding| finding.message))
        .collect::<Vec<_>>()
        .join("\n")
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn endpoints() {
    let rule = |rule| json!({"relabelings": [rule]});
    // Each case has the endpoint, whether a target is scraped, and a part of the outcome.
    for (mut endpoint, is_scraped, expected) in [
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
        (json!({"path": "/a b?"}), true, ":8080/a%20b%3F "),
        (
            json!({"port": ""}),
            true,
            "\n:81/metrics {instance: 10.0.0.9:81,",
        ),
        (json!({"port": "web|bare"}), false, "regular expressions"),
        (json!({"scrapeTimeout": "1m"}), true, "lowered to 30s"),
        (
            json!({"scrapeTimeout": "soon"}),
            false,
            "scrapeTimeout: must be",
        ),
        (
            json!({"params": {"a": ["1", "2"]}, "relabelings": [{"targetLabel": "__param_a", "replacement": "3"}]}),
            true,
            ":8080/metrics?a=3&a=2 ",
        ),
        (
            rule(json!({"targetLabel": "__address__", "replacement": "10.0.0.9:9"})),
            true,
            ":9/metrics ",
        ),
        (
            rule(json!({"targetLabel": "__address__", "replacement": "10.0.0.99:8080"})),
            false,
            "__address__ must be the pod's IP address",
        ),
        (json!({"interval": "1m"}), true, "[0].interval: ignored"),
        (json!({"bearerTokenSecret": {"key": ""}}), true, ""),
        (
            json!({"bearerTokenFile": "/t"}),
            false,
            "spec.endpoints[0].bearerTokenFile: not supported",
        ),
        (
            json!({"tlsConfig": {"caFile": "/ca"}}),
            false,
            "tlsConfig.caFile: not supported",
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
            "__address__ must be",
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
            got.starts_with(':') == is_scraped && got.contains(expected),
            "{endpoint}: {got}"
        );
    }
}

#[test]
fn specs() {
    let same_port_twice = json!({"selector": {}, "podTargetLabels": ["a.b/c"], "podMetricsEndpoints": [{"port": "http"}, {"portNumber": 8080}]});
    assert_eq!(
        outcome("PodMonitor", &same_port_twice),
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
fn a_nodes_target_limit_is_divided_fairly_among_namespaces() {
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
        // Treat the pods of each namespace as selected by a separate monitor, with this index.
        selection.monitor_index = position;
        for number in 0..pods {
            let pod = from_value(json!({
                "metadata": {"name": "p", "namespace": namespace, "uid": format!("{namespace}{number}")},
                "spec": {"nodeName": "n1", "containers": [{"name": "c", "ports": [{"containerPort": 80}]}]},
                "status": {"phase": "Running", "podIP": "10.0.0.9"},
            })).unwrap();
            let resolved = ResolvedMonitor::new(&monitor, &Shop, &mut Default::default());
            selection.add_pod(&resolved, None, &pod, &mut Default::default());
        }
    }
    // The result lists the monitors that lose targets. Only the monitor at index 0, which selects
    // the pods of `greedy`, loses targets.
    assert_eq!(Vec::from_iter(selection.enforce_node_limits()), [0]);
    let pages = &selection.pages["n1"];
    assert_eq!(
        pages
            .iter()
            .filter(|scrape_config| scrape_config.pod_uid.starts_with("modest"))
            .count(),
        5
    );
    assert!(pages.iter().map(prost::Message::encoded_len).sum::<usize>() <= 512 * 1024);
}

#[test]
fn only_declared_ports_of_other_namespaces_are_scraped() {
    for (port, expected) in [
        (8080, ":8080/metrics"),
        (22, "does not declare the port 22"),
    ] {
        let rule = json!({"targetLabel": "__address__", "replacement": format!("10.0.0.9:{port}")});
        let spec = json!({"selector": {}, "podMetricsEndpoints": [{"relabelings": [rule]}]});
        let got = outcome_in("other", "PodMonitor", &spec);
        assert!(got.contains(expected), "{got}");
    }
}

#[test]
fn credentials() {
    let key = |key: &str| json!({"name": "s", "key": key});
    let oauth2 = |url: &str| json!({"oauth2": {"tokenUrl": url, "clientId": {"secret": key("a b")}, "scopes": ["x", "y"]}});
    let foreign_url_error = "tokenUrl: must name a Service of this namespace";
    for (endpoint, expected) in [
        (
            json!({"basicAuth": {"username": key("u"), "password": key("p")}}),
            "Basic dTpw",
        ),
        (json!({"bearerTokenSecret": key("t\n")}), "Bearer t"),
        (
            json!({"bearerTokenSecret": key("t\r\nX: y")}),
            "has a control character",
        ),
        (
            json!({"authorization": {"type": "Key", "credentials": key("t")}}),
            "Key t",
        ),
        (
            json!({"authorization": {"credentialsFile": "/t"}}),
            "credentialsFile: not supported",
        ),
        (
            json!({"bearerTokenSecret": key("t"), "basicAuth": {"username": key("u")}}),
            "at most one of",
        ),
        (
            json!({"tlsConfig": {"ca": {"configMap": key("ca")}}}),
            "has no ConfigMap \"s\" with the key \"ca\"",
        ),
        (
            json!({"tlsConfig": {"keySecret": key("k")}}),
            "cert: must be set together",
        ),
        (
            oauth2("http://login.shop.svc.cluster.local:81/t"),
            "10.0.0.7:81 a+b grant_type=client_credentials&scope=x+y",
        ),
        (oauth2("https://login/t"), "10.0.0.7:443"),
        (
            oauth2("http://absent.shop/t"),
            "port 80 of Service absent has no ready pod",
        ),
        (oauth2("http://login.bank.svc/t"), foreign_url_error),
        (oauth2("http://login.shop.example.com/t"), foreign_url_error),
        (oauth2("http://10.0.0.7/t"), foreign_url_error),
    ] {
        let spec = json!({"spec": {"selector": {}, "endpoints": [endpoint]}}).to_string();
        let mut findings = Vec::new();
        let monitor = Monitor::read(
            "ServiceMonitor",
            "shop",
            "m",
            spec.as_bytes(),
            &mut findings,
        );
        let monitor = monitor.unwrap();
        let resolved = monitor
            .endpoints
            .first()
            .map(|parsed| parsed.credentials.resolve(&Shop));
        let got = match resolved {
            None => findings[0].message.clone(),
            Some(Err(error)) => error.to_string(),
            Some(Ok(found)) => {
                assert_eq!(format!("{found:?}"), "<redacted>");
                let token = found.token_request.unwrap_or_default();
                let header = String::from_utf8(found.authorization).unwrap();
                format!(
                    "{header} {} {} {}",
                    token.address, token.client_id, token.form
                )
            }
        };
        assert!(got.contains(expected), "{endpoint}: {got}");
    }
}

#[test]
fn a_mirror_pod_gets_no_credentials() {
    let private = json!({"path": "/private", "bearerTokenSecret": {"name": "s", "key": "t"}});
    let spec = json!({"spec": {"selector": {}, "podMetricsEndpoints": [{}, private]}}).to_string();
    let monitor =
        Monitor::read("PodMonitor", "shop", "m", spec.as_bytes(), &mut Vec::new()).unwrap();
    let pod = from_value(json!({
        "metadata": {"namespace": "shop", "annotations": {"kubernetes.io/config.mirror": ""}},
        "spec": {"nodeName": "n1", "containers": [{"name": "c"}]},
        "status": {"phase": "Running", "podIP": "10.0.0.9"},
    }))
    .unwrap();
    let (mut selection, mut findings) = (Selection::default(), Default::default());
    let resolved = ResolvedMonitor::new(&monitor, &Shop, &mut findings);
    selection.add_pod(&resolved, None, &pod, &mut findings);
    let paths = Vec::from_iter(
        selection.pages["n1"]
            .iter()
            .map(|scrape_config| &scrape_config.path),
    );
    assert_eq!(paths, ["/metrics"]);
    assert_eq!(findings.len(), 1);
}

#[test]
fn relabeling_is_bounded_for_each_target_and_namespace() {
    let grow = json!({"sourceLabels": ["a"], "targetLabel": "a", "replacement": "$1".repeat(100)});
    let rules = json!([{"targetLabel": "a", "replacement": "0123456789"}, grow, grow]);
    let large =
        json!({"selector": {}, "podMetricsEndpoints": [{"port": "http", "relabelings": rules}]});
    let plain = json!({"selector": {}, "podMetricsEndpoints": [{"port": "http"}]});
    let mut selection = Selection::default();
    // Leave the namespace `shop` only 50,000 bytes of its relabeling budget.
    selection
        .relabeled_bytes
        .insert("shop".into(), MAX_RELABELED_BYTES - 50_000);
    for (namespace, spec, expected) in [
        ("shop", &large, "labels of more than 32768 bytes"),
        ("shop", &plain, "relabel more than 256 MiB"),
        ("other", &plain, ":8080/metrics"),
    ] {
        let outcome = outcome_after(&mut selection, namespace, "PodMonitor", spec);
        assert!(outcome.contains(expected), "{outcome}");
    }
}
