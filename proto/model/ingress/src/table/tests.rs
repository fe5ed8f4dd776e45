//! Tests which Service and which TLS Secret the Ingress routing table selects for a request.

use super::*;
use crate::rules::MAX_PATH;
use serde_json::{Value, json};

fn backend(service: &str) -> Value {
    json!({"service": {"name": service, "port": {"number": 80}}})
}

/// Builds an Ingress named `i{day}`. `day` is the day of the month on which it was created, which
/// matters because the older Ingress wins a conflict. Each rule is a host, a path type, a path and
/// a Service.
fn ingress(namespace: &str, day: u8, rules: &[[&str; 4]], mut spec: Value) -> Ingress {
    let rule = |[host, kind, path, service]: &[&str; 4]| json!({"host": host, "http": {"paths": [{"pathType": kind, "path": path, "backend": backend(service)}]}});
    spec["rules"] = rules.iter().map(rule).collect();
    spec["ingressClassName"] = crate::class::CLASS.into();
    let created = format!("2026-01-{day:02}T00:00:00Z");
    let metadata =
        json!({"namespace": namespace, "name": format!("i{day}"), "creationTimestamp": created});
    serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
}

/// The name of the Service that `url` routes to, or "404".
fn service<'a>(table: &'a Table, url: &str) -> &'a str {
    let (host, path) = url.split_at(url.find('/').unwrap());
    table
        .route(host, &caravel_gateway::path::normal(path))
        .map_or("404", |backend| &backend.service)
}

/// The name of the Ingress and the reason for each reported problem.
fn problems(table: &Table) -> Vec<(&str, &str)> {
    let mut all = Vec::new();
    for rules in table.ingresses() {
        let problems = table.problems(&rules.name).into_iter();
        all.extend(problems.map(|problem| (rules.name.name.as_str(), problem.reason)));
    }
    all.sort_unstable();
    all
}

#[test]
fn hosts_and_paths() {
    let rules = [
        ["a.test", "Prefix", "/", "root"],
        ["a.test", "Prefix", "/aaa/bbb/", "deep"],
        ["a.test", "Exact", "/aaa/bbb", "exact"],
        ["a.test", "ImplementationSpecific", "/é", "specific"],
        ["b.test", "Exact", "/only", "only"],
        ["*.test", "Prefix", "/", "wildcard"],
        ["", "Prefix", "/any", "any"],
    ];
    let table = Table::build([&ingress("a", 1, &rules, json!({}))]);
    for (url, expected) in [
        ("a.test/", "root"),
        ("a.test/aaa/bbb", "exact"),
        ("a.test/aaa/bbb/", "deep"),
        ("a.test/aaa/bbb/ccc/ddd", "deep"),
        ("a.test/aaa/bbbccc", "root"),
        ("a.test/AAA/bbb", "root"),
        ("a.test/é/éééééé", "specific"),
        // A host with rules of its own does not fall back to the wildcard.
        ("b.test/only/", "404"),
        ("c.test/", "wildcard"),
        // A wildcard matches exactly one label.
        ("d.c.test/", "404"),
        ("test/", "404"),
        ("d.c.test/any/thing", "any"),
    ] {
        assert_eq!(service(&table, url), expected, "{url}");
    }
    assert_eq!(problems(&table), []);
}

#[test]
fn the_older_namespace_owns_a_host_and_may_add_paths() {
    let tls = |secret: &str| json!({"tls": [{"hosts": ["a.test"], "secretName": secret}]});
    // Namespace `a` claims `a.test` on day 1. Namespaces `b` and `c` later try to take that host or
    // its certificate. On day 4, `a` adds a new path, and repeats its existing path `/`.
    let later_rules = [
        ["a.test", "Exact", "/challenge", "solver"],
        ["a.test", "Prefix", "/", "late"],
    ];
    let table = Table::build([
        &ingress("a", 4, &later_rules, tls("own")),
        &ingress(
            "b",
            2,
            &[
                ["a.test", "Prefix", "/x", "thief"],
                ["b.test", "Prefix", "/", "b"],
            ],
            tls("thief"),
        ),
        &ingress("c", 3, &[["", "Prefix", "/", "any"]], tls("thief")),
        &ingress("a", 1, &[["a.test", "Prefix", "/", "site"]], json!({})),
    ]);
    for (url, expected) in [
        ("a.test/x", "site"),
        ("a.test/challenge", "solver"),
        ("b.test/", "b"),
    ] {
        assert_eq!(service(&table, url), expected, "{url}");
    }
    assert_eq!(table.secret("a.test"), Some(&ObjectName::new("a", "own")));
    assert_eq!(
        problems(&table),
        [
            ("i2", "HostConflict"),
            ("i3", "HostConflict"),
            ("i4", "PathConflict")
        ]
    );
}

#[test]
fn default_backends_and_certificates() {
    let spec = |name: &str, hosts: Value| json!({"defaultBackend": backend(name), "tls": [{"hosts": hosts, "secretName": name}]});
    // This Ingress has another controller's class, and must be ignored.
    let mut foreign = ingress("a", 1, &[], spec("foreign", json!([])));
    foreign.spec.as_mut().unwrap().ingress_class_name = Some("nginx".into());
    let table = Table::build([
        &foreign,
        &ingress(
            "a",
            2,
            &[["a.test", "Exact", "/a", "a"]],
            spec("own", json!(["*.test"])),
        ),
        &ingress("b", 3, &[], spec("global", json!(["named.test"]))),
        &ingress("c", 4, &[["c.test", "Exact", "/c", "c"]], json!({})),
    ]);
    // No rule matches the path `/other`, so each host gets its default backend, if it has one.
    for (host, backend, secret) in [
        ("a.test", "own", Some("own")),
        ("named.test", "global", Some("global")),
        ("c.test", "404", None),
        ("other", "global", None),
    ] {
        assert_eq!(service(&table, &format!("{host}/other")), backend, "{host}");
        assert_eq!(
            table.secret(host).map(|secret| secret.name.as_str()),
            secret,
            "{host}"
        );
    }
    assert_eq!(table.default_secret(), None);
}

#[test]
fn a_wildcard_certificate_is_not_used_for_hosts_of_other_namespaces() {
    let tls = json!({"tls": [{"hosts": ["*.test"], "secretName": "wildcard"}]});
    let table = Table::build([
        &ingress("a", 1, &[["plain.test", "Prefix", "/", "a"]], json!({})),
        &ingress("b", 2, &[["*.test", "Prefix", "/", "b"]], tls),
        &ingress("b", 3, &[["own.test", "Prefix", "/", "b"]], json!({})),
    ]);
    for (host, has_secret) in [
        ("plain.test", false),
        ("own.test", true),
        ("any.test", true),
    ] {
        assert_eq!(table.secret(host).is_some(), has_secret, "{host}");
    }
}

#[test]
fn a_host_is_under_tls_without_a_secret() {
    let rule = |host, path| [host, "Prefix", path, "web"];
    let tls = |hosts: &[&str]| json!({"tls": [{"hosts": hosts}]});
    let table = Table::build([
        &ingress(
            "a",
            1,
            &[rule("a.test", "/"), rule("plain.test", "/")],
            tls(&["a.test"]),
        ),
        &ingress("a", 2, &[rule("a.test", "/admin")], json!({})),
        &ingress("a", 3, &[rule("*.wild", "/")], tls(&["x.wild"])),
        &ingress("a", 4, &[rule("x.all", "/")], tls(&["*.all"])),
        &ingress(
            "a",
            5,
            &[rule("unnamed.test", "/"), rule("", "/tls")],
            tls(&[]),
        ),
        &ingress("a", 6, &[rule("", "/plain")], tls(&["listed.other"])),
        // Another namespace cannot redirect a host that it does not own.
        &ingress("b", 7, &[rule("plain.test", "/b")], tls(&["plain.test"])),
    ]);
    for (host, path, expected) in [
        ("a.test", "/", true),
        ("a.test", "/admin", true),
        ("plain.test", "/", false),
        ("x.wild", "/", true),
        ("y.wild", "/", false),
        ("x.all", "/", true),
        ("unnamed.test", "/", true),
        ("192.0.2.1", "/tls", true),
        ("192.0.2.1", "/plain", false),
        ("listed.other", "/plain", true),
    ] {
        let route = table.find(host, path).unwrap();
        assert_eq!(route.is_under_tls(host), expected, "{host}{path}");
    }
}

#[test]
fn a_rule_whose_path_is_too_long_is_rejected() {
    let (longest, too_long) = ("/a".repeat(MAX_PATH / 2), "/a".repeat(MAX_PATH));
    let rules = [
        ["", "Prefix", &longest, "a"],
        ["", "Prefix", &too_long, "b"],
    ];
    let table = Table::build([&ingress("a", 1, &rules, json!({}))]);
    assert_eq!(service(&table, &too_long), "a");
    assert_eq!(problems(&table), [("i1", "InvalidPath")]);
}
