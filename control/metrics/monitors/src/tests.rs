//! Tests which scrape targets and findings result from ServiceMonitors and PodMonitors. A *finding*
//! is a warning about a monitor.

use std::net::SocketAddr;

use serde_json::{Value, from_value, json};

use crate::Selection;
use crate::error::Cause;
use crate::monitor::Monitor;
use crate::reference::{Namespace, Source};
use crate::selection::{MAX_RELABELED_BYTES, ResolvedMonitor};

/// The name of the only Secret in `Shop`. The value of each of its keys is the key's own name.
const SECRET: &str = "s";

/// The namespace in which monitors look up credentials. It has `SECRET`, and the Service `login`.
struct Shop;

impl Namespace for Shop {
    fn name(&self) -> &str {
        "shop"
    }

    fn value(&self, source: Source, name: &str, key: &str) -> Result<Option<Vec<u8>>, Cause> {
        Ok((source == Source::Secret && name == SECRET).then(|| key.into()))
    }

    fn backend(&self, service: &str, port: u16) -> Result<Option<SocketAddr>, Cause> {
        Ok((service == "login").then(|| ([10, 0, 0, 7], port).into()))
    }
}

/// Applies a monitor in `shop` to the Service and the pod in `outcome_in_selection`. Returns a line
/// `:PORT/PATH {LABELS}` for each target, and then a line for each finding. If the monitor cannot
/// be parsed, the error is returned instead.
fn outcome(kind: &str, spec: &Value) -> String {
    outcome_in("shop", kind, spec)
}

/// Like `outcome`, for a monitor in any namespace.
fn outcome_in(namespace: &str, kind: &str, spec: &Value) -> String {
    outcome_in_selection(&mut Selection::default(), namespace, kind, spec)
}

/// Like `outcome_in`, but adds to an existing `selection`.
fn outcome_in_selection(
    selection: &mut Selection,
    namespace: &str,
    kind: &str,
    spec: &Value,
) -> String {
    let pod = from_value(json!({
        "metadata": {"name": "p", "namespace": "shop", "uid": "u", "labels": {"a.b/c": "d"}},
        "spec": {"nodeName": "n1", "containers": [{"name": "c", "ports": [{"name": "http", "containerPort": 8080}]}]},
        "status": {"phase": "Running", "podIP": "10.0.0.9"},
    })).unwrap();
    let service = from_value(json!({
        "metadata": {"name": "s", "labels": {"team": "t"}},
        "spec": {"ports": [{"name": "web", "port": 80, "targetPort": "http"}, {"name": "bare", "port": 81}]},
    })).unwrap();
    let json = json!({"spec": spec}).to_string();
    let mut parse_findings = Vec::new();
    let monitor = match Monitor::read(kind, namespace, "m", json.as_bytes(), &mut parse_findings) {
        Ok(monitor) => monitor,
        Err(error) => return error.to_string(),
    };
    let mut findings = parse_findings.into_iter().collect();
    selection.add_pod(
        &ResolvedMonitor::new(&monitor, &Shop, &mut findings),
        monitor.is_service_monitor.then_some(&service),
        &pod,
        &mut findings,
    );
    let targets = selection
        .targets_by_node
        .values()
        .flatten()
        .map(|scrape_config| {
            format!(
                ":{}{} {:?}",
                scrape_config.port, scrape_config.path, scrape_config.labels
            )
            .replace('"', "")
        });
    targets
        .chain(findings.into_iter().map(|finding| finding.message))
        .collect::<Vec<_>>()
        .join("\n")
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn endpoints() {
    let rule = |relabeling| json!({"relabelings": [relabeling]});
    const SCRAPED: bool = true;
    const NOT_SCRAPED: bool = false;
    // Each case has the endpoint, whether a target is scraped, and a part of the outcome. An
    // endpoint without `port` gets the Service's port `web`, which leads to the pod's port 8080.
    for (mut endpoint, is_scraped, expected) in [
        (
            json!({}),
            SCRAPED,
            ":8080/metrics {container: c, endpoint: web, instance: 10.0.0.9:8080, job: s, service: s}",
        ),
        (
            json!({"port": "bare", "path": "m", "params": {"a": ["1", "&"]}}),
            SCRAPED,
            ":81/m?a=1&a=%26 ",
        ),
        (
            json!({"port": "", "targetPort": 8080}),
            SCRAPED,
            "endpoint: 8080",
        ),
        // The pod has no such port.
        (json!({"port": "", "targetPort": 22}), NOT_SCRAPED, ""),
        // `port` names a port of the Service, but `http` is a port of the pod.
        (json!({"port": "http"}), NOT_SCRAPED, ""),
        (json!({"port": 80}), NOT_SCRAPED, "[0].port: invalid type"),
        (json!({"path": "/a b?"}), SCRAPED, ":8080/a%20b%3F "),
        // An empty port selects all ports of the Service, so there is a second target.
        (
            json!({"port": ""}),
            SCRAPED,
            "\n:81/metrics {instance: 10.0.0.9:81,",
        ),
        (
            json!({"port": "web|bare"}),
            NOT_SCRAPED,
            "regular expressions",
        ),
        (json!({"scrapeTimeout": "1m"}), SCRAPED, "lowered to 30s"),
        (
            json!({"scrapeTimeout": "soon"}),
            NOT_SCRAPED,
            "scrapeTimeout: must be",
        ),
        // Relabeling replaces only the first value of a parameter.
        (
            json!({"params": {"a": ["1", "2"]}, "relabelings": [{"targetLabel": "__param_a", "replacement": "3"}]}),
            SCRAPED,
            ":8080/metrics?a=3&a=2 ",
        ),
        (
            rule(json!({"targetLabel": "__address__", "replacement": "10.0.0.9:9"})),
            SCRAPED,
            ":9/metrics ",
        ),
        (
            rule(json!({"targetLabel": "__address__", "replacement": "10.0.0.99:8080"})),
            NOT_SCRAPED,
            "__address__ must be the pod's IP address",
        ),
        (json!({"interval": "1m"}), SCRAPED, "[0].interval: ignored"),
        // A reference with an empty key counts as unset.
        (json!({"bearerTokenSecret": {"key": ""}}), SCRAPED, ""),
        (
            json!({"bearerTokenFile": "/t"}),
            NOT_SCRAPED,
            "spec.endpoints[0].bearerTokenFile: not supported",
        ),
        (
            json!({"tlsConfig": {"caFile": "/ca"}}),
            NOT_SCRAPED,
            "tlsConfig.caFile: not supported",
        ),
        (
            json!({"scheme": "HTTPS", "tlsConfig": {"insecureSkipVerify": true}}),
            SCRAPED,
            "",
        ),
        (
            rule(json!({"action": "labelmap", "regex": "__meta_kubernetes_pod_label_(.+)"})),
            SCRAPED,
            "{a_b_c: d,",
        ),
        (
            rule(
                json!({"sourceLabels": ["__meta_kubernetes_pod_node_name"], "targetLabel": "node"}),
            ),
            SCRAPED,
            "",
        ),
        (rule(json!({"action": "drop"})), NOT_SCRAPED, ""),
        (
            rule(json!({"targetLabel": "__address__", "replacement": "x"})),
            NOT_SCRAPED,
            "__address__ must be",
        ),
        (
            rule(json!({"targetLabel": "namespace", "replacement": "x"})),
            NOT_SCRAPED,
            "label namespace is not supported",
        ),
        (
            rule(json!({"sourceLabels": ["__meta_kubernetes_node_label_x"]})),
            NOT_SCRAPED,
            "node_label_x is not supported",
        ),
        // The regular expression is too large when it is compiled.
        (
            rule(json!({"action": "keep", "regex": "(a{999}){999}"})),
            NOT_SCRAPED,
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
        // Targets are listed first, and each starts with `:PORT`.
        let has_target = got.starts_with(':');
        assert_eq!(has_target, is_scraped, "{endpoint}: {got}");
        assert!(got.contains(expected), "{endpoint}: {got}");
    }
}

#[test]
fn specs() {
    // The pod's port `http` is 8080, so both endpoints lead to one target.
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
    // With the 900-byte path, the 700 targets of `greedy` exceed the node's limit of 512 KiB.
    // Treat the pods of each namespace as selected by a separate monitor.
    let (greedy_monitor, modest_monitor) = (0, 1);
    for (monitor_index, namespace, pod_count) in [
        (greedy_monitor, "greedy", 700),
        (modest_monitor, "modest", 5),
    ] {
        selection.monitor_index = monitor_index;
        for number in 0..pod_count {
            let pod = from_value(json!({
                "metadata": {"name": "p", "namespace": namespace, "uid": format!("{namespace}{number}")},
                "spec": {"nodeName": "n1", "containers": [{"name": "c", "ports": [{"containerPort": 80}]}]},
                "status": {"phase": "Running", "podIP": "10.0.0.9"},
            })).unwrap();
            let resolved = ResolvedMonitor::new(&monitor, &Shop, &mut Default::default());
            selection.add_pod(&resolved, None, &pod, &mut Default::default());
        }
    }
    let monitors_that_lost_targets = selection.enforce_node_limits();
    assert_eq!(Vec::from_iter(monitors_that_lost_targets), [greedy_monitor]);
    let targets = &selection.targets_by_node["n1"];
    assert_eq!(
        targets
            .iter()
            .filter(|scrape_config| scrape_config.pod_uid.starts_with("modest"))
            .count(),
        5
    );
    const MAX_BYTES_PER_NODE: usize = 512 * 1024;
    let encoded_bytes: usize = targets.iter().map(prost::Message::encoded_len).sum();
    assert!(encoded_bytes <= MAX_BYTES_PER_NODE);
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
    let key = |key: &str| json!({"name": SECRET, "key": key});
    let oauth2 = |url: &str| json!({"oauth2": {"tokenUrl": url, "clientId": {"secret": key("a b")}, "scopes": ["x", "y"]}});
    let foreign_url_error = "tokenUrl: must name a Service of this namespace";
    for (endpoint, expected) in [
        // `dTpw` is `u:p` in base64.
        (
            json!({"basicAuth": {"username": key("u"), "password": key("p")}}),
            "Basic dTpw",
        ),
        // A final newline is trimmed, but a line break that would add a header is refused.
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
        // The expected text is the address of `login`, the URL-encoded client ID, and the form.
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
            // The endpoint was refused while the monitor was parsed.
            None => findings[0].message.clone(),
            Some(Err(error)) => error.to_string(),
            Some(Ok(credentials)) => {
                assert_eq!(format!("{credentials:?}"), "<redacted>");
                let token = credentials.token_request.unwrap_or_default();
                let header = String::from_utf8(credentials.authorization).unwrap();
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
    let private = json!({"path": "/private", "bearerTokenSecret": {"name": SECRET, "key": "t"}});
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
        selection.targets_by_node["n1"]
            .iter()
            .map(|scrape_config| &scrape_config.path),
    );
    // Only the endpoint without credentials is scraped, and the other one gets a finding.
    assert_eq!(paths, ["/metrics"]);
    assert_eq!(findings.len(), 1);
}

#[test]
fn credentials_stay_in_the_monitors_namespace() {
    let key = json!({"name": SECRET, "key": "k"});
    for (endpoint, is_scraped) in [
        (json!({"bearerTokenSecret": key}), false),
        (json!({"basicAuth": {"password": key}}), false),
        (
            json!({"tlsConfig": {"cert": {"secret": key}, "keySecret": key}}),
            false,
        ),
        (json!({"tlsConfig": {"ca": {"secret": key}}}), true),
    ] {
        let spec = json!({"selector": {}, "podMetricsEndpoints": [endpoint]});
        assert!(outcome("PodMonitor", &spec).starts_with(":8080/metrics"));
        let got = outcome_in("other", "PodMonitor", &spec);
        assert_eq!(got.contains(":8080/metrics"), is_scraped, "{got}");
    }
}

#[test]
fn the_reach_of_a_monitor_has_every_reference() {
    let key = |name: &str| json!({"name": name, "key": "k"});
    let tls = |names: [&str; 3]| json!({"ca": {"configMap": key(names[0])}, "cert": {"secret": key(names[1])}, "keySecret": key(names[2])});
    let spec = json!({"endpoints": [
        {"basicAuth": {"username": key("a"), "password": key("b")}, "tlsConfig": tls(["c", "d", "e"])},
        {"bearerTokenSecret": key("f")},
        {"authorization": {"credentials": key("g")}},
        {"oauth2": {"tokenUrl": "http://login", "clientId": {"secret": key("h")}, "clientSecret": key("i"), "tlsConfig": tls(["j", "k", "l"])}},
    ]});
    let objects = crate::Reach::of("ServiceMonitor", "shop", &spec).objects;
    let names: String = objects.into_iter().map(|(_, name)| name).collect();
    // The two ConfigMaps sort first.
    assert_eq!(names, "cjabdefghikl");
}

#[test]
fn relabeling_is_bounded_for_each_target_and_namespace() {
    // Each `grow` makes the label `a` 100 times as long, so its 10 bytes would become 100,000.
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
        // The first case has used up the rest of the namespace's budget.
        ("shop", &plain, "relabel more than 256 MiB"),
        ("other", &plain, ":8080/metrics"),
    ] {
        let got = outcome_in_selection(&mut selection, namespace, "PodMonitor", spec);
        assert!(got.contains(expected), "{got}");
    }
}
