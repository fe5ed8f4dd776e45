//! Checks that worst-case Ingresses take no more memory in the proxy than their estimated cost,
//! which is what counts against their namespace's memory budget.

use serde_json::{Value, from_value, json};

use super::*;
use crate::allocations::ALLOCATED;

fn backend(service: &str) -> Value {
    json!({"service": {"name": service, "port": {"number": 80}}})
}

/// Builds an Ingress rule from pairs of a path and a Service name. `host` may be empty.
fn rule(host: &str, paths: impl IntoIterator<Item = (String, String)>) -> Value {
    let path = |(path, service): (String, String)| json!({"path": path, "pathType": "Prefix", "backend": backend(&service)});
    json!({"host": host, "http": {"paths": Vec::from_iter(paths.into_iter().map(path))}})
}

#[test]
fn ingress_memory_use_does_not_exceed_its_estimated_cost() {
    let thousand = |item: &dyn Fn(usize) -> Value| Value::from_iter((0..1000).map(item));
    let thousand_paths =
        |path: &dyn Fn(usize) -> (String, String)| json!([rule("", (0..1000).map(path))]);
    let web = || "web".to_owned();
    // Cases that need no particular annotation use `shared`.
    let shared = json!({"ingress.caravel.io/shared-with": "*"});
    let unknown_keys = (0..8).map(|n| (format!("ingress.caravel.io/{n}"), "\u{1}".repeat(300)));
    let unknown_keys = Value::from_iter(unknown_keys);
    let nginx = |all: &[(&str, &str)]| {
        Value::from_iter(
            all.iter()
                .map(|(name, value)| (format!("nginx.ingress.kubernetes.io/{name}"), *value)),
        )
    };
    let (rewrite, canary) = (
        nginx(&[("rewrite-target", "/$1")]),
        nginx(&[("canary", "true")]),
    );
    let external_auth = nginx(&[("auth-url", "http://a.b.svc/$uri$uri$uri$uri")]);
    let snippet = nginx(&[("server-snippet", &"if ($1){set $a $1;}".repeat(800))]);
    let aliases = nginx(&[("from-to-www-redirect", "true")]);
    // Columns: the case, the number of Ingresses, and the annotations and the spec of each.
    #[rustfmt::skip] // a table
    let cases = [
        ("Ingresses", 300, &shared, json!({})),
        ("annotations", 100, &unknown_keys, json!({})),
        ("hosts", 1, &shared, json!({"tls": [{"secretName": "s"}], "rules": thousand(&|n| json!({"host": format!("h.{n}")}))})),
        ("paths", 1, &shared, json!({"rules": thousand_paths(&|n| (format!("/{n}"), web()))})),
        ("segments", 1, &shared, json!({"rules": [rule("", (0..20).map(|n| (format!("/{n}{}", "/a".repeat(500)), web())))]})),
        ("backends", 1, &shared, json!({"rules": thousand_paths(&|n| (format!("/{n}"), format!("s{n}")))})),
        ("rewrites", 1, &rewrite, json!({"rules": thousand(&|n| rule(&format!("h.{n}"), [("/a".to_owned(), web())].into_iter()))})),
        ("expressions", 1, &rewrite, json!({"rules": [rule("", (0..20).map(|n| (format!("/{n}/(a?){{80}}"), web())))]})),
        ("canaries", 1, &canary, json!({"rules": thousand_paths(&|n| (format!("/{n}"), web()))})),
        ("authentication", 100, &external_auth, json!({})),
        ("snippets", 2, &snippet, json!({})),
        ("aliases", 1, &aliases, json!({"rules": Value::from_iter((0..64).map(|n| json!({"host": format!("h.{n}")})))})),
        ("TLS entries", 1, &shared, json!({"tls": thousand(&|n| json!({"hosts": [format!("h.{n}")], "secretName": format!("s{n}")}))})),
    ];
    for (case, count, annotations, mut spec) in cases {
        spec["ingressClassName"] = "caravel".into();
        spec["defaultBackend"] = backend("web");
        let ingress = |name: usize| {
            let metadata = json!({"namespace": "n".repeat(63), "name": name.to_string(), "annotations": annotations});
            from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
        };
        let ingresses = Vec::from_iter((0..count).map(ingress));
        let (mut routes, mut upstreams) = (Routes::default(), Upstreams::default());
        // `ALLOCATED` counts the bytes that this thread has allocated and not freed.
        let before = ALLOCATED.get();
        let mut cost = 0;
        for rules in ingresses.iter().filter_map(Rules::of) {
            // `extras` is the cost of nginx snippets and aliases, which have a separate budget.
            cost += rules.cost + rules.extras;
            let name = rules.name.clone();
            routes.set(&name, Some(rules), &mut upstreams, &ServiceIndex::default());
        }
        let taken = (ALLOCATED.get() - before).unsigned_abs();
        assert!(taken <= cost, "{case}: {taken} bytes for {cost}");
    }
}
