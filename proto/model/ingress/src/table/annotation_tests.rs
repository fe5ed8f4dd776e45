//! Tests routing with the annotations of ingress-nginx: regular expressions, rewrites and canaries.
//!
//! A *guard* is an annotation that restricts access, and a rule without one is *open*. URLs are
//! written without a scheme, so `a/x` is the path `/x` on the host `a`. A request's *target* is its
//! path and query.

use super::*;
use crate::options::rewrite::Rewritten;
use crate::options::template::Variables;
use caravel_gateway::path::normal;
use serde_json::{Map, json};

/// Builds an Ingress. `name` is `NAMESPACE/NUMBER`, and a lower number makes it older. Each
/// annotation is `NAME=VALUE`, and each rule is a URL and a Service.
pub(super) fn ingress(name: &str, annotations: &[&str], rules: &[(&str, &str)]) -> Ingress {
    // The number is both the Ingress's name and the day of the month on which it was created.
    let (namespace, day) = name.split_once('/').unwrap();
    let rules = rules.iter().map(|(url, service)| {
        let (host, path) = url.split_at(url.find('/').unwrap());
        let backend = json!({"service": {"name": service, "port": {"number": 80}}});
        json!({"host": host, "http": {"paths": [{"pathType": "ImplementationSpecific", "path": path, "backend": backend}]}})
    });
    let annotations = annotations.iter().filter_map(|text| text.split_once('='));
    let annotations = annotations
        .map(|(name, value)| (format!("nginx.ingress.kubernetes.io/{name}"), value.into()));
    let metadata = json!({"namespace": namespace, "name": day, "creationTimestamp": format!("2026-01-0{day}T00:00:00Z"), "annotations": Map::from_iter(annotations)});
    let spec = json!({"ingressClassName": "caravel", "rules": Vec::from_iter(rules)});
    serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
}

/// Asserts the result for each URL: the Service, `404`, or the reason for a refusal, such as
/// `Closed` for a 403, `LineBreak` for a path with a line break, or `TooCostly` for a match that
/// takes too much work.
pub(super) fn check(table: &Table, cases: &[(&str, &str)]) {
    for (url, expected) in cases {
        let (host, path) = url.split_at(url.find('/').unwrap());
        let found = table
            .find(host, &normal(path))
            .map_or("404".into(), |route| match route.refusal {
                Some(refusal) => format!("{refusal:?}"),
                None => route.backend.service.clone(),
            });
        assert_eq!(found, *expected, "{url:.40}");
    }
}

/// Returns the problems that are reported for an Ingress, one `REASON: MESSAGE` on each line.
pub(super) fn problems(table: &Table, name: &str) -> String {
    let (namespace, name) = name.split_once('/').unwrap();
    let all = table.problems(&ObjectName::new(namespace, name));
    all.iter()
        .map(|problem| format!("{}: {}\n", problem.reason, problem.message))
        .collect()
}

pub(super) const REGEX: &str = "use-regex=true";
pub(super) const GUARD: &str = "whitelist-source-range=10.0.0.0/8";

#[test]
fn the_longest_expression_wins_for_every_spelling_of_a_path() {
    let patterns = [
        ("a/foo/bar", "literal"),
        ("a/foo/bar/[A-Z0-9]{3}", "three"),
        ("a/foo/.*", "foo"),
        ("a/(.*)", "all"),
        ("b/x$", "x"),
    ];
    let table = Table::build(&[
        ingress("n/1", &[REGEX], &patterns),
        ingress("n/2", &[], &[("a/admin", "admin"), ("c/admin", "plain")]),
        ingress("n/3", &[GUARD], &[("c/v[0-9]/private", "private")]),
    ]);
    // An expression matches from the start of the path, and ignores case. The plain path `/admin`
    // matches only whole segments, so not `/adminer`. A guarded path, as in `n/3`, is read as an
    // expression even without `use-regex`.
    #[rustfmt::skip] // a table
    check(&table, &[
        ("a/foo/bar/abc/d", "three"), ("a/foo/barn", "literal"), ("a/foo/x", "foo"), ("a/adminer", "all"),
        ("a/admin/x", "admin"), ("a/ADMIN", "admin"), ("a//%61dmin%2fx", "admin"), ("a/foo/%0a", "LineBreak"),
        ("b/X", "x"), ("b/x/", "404"), ("b/y/x", "404"), ("c/v1/private", "private"), ("c/admin", "plain"),
    ]);
}

#[test]
fn expressions_that_differ_by_a_last_slash_conflict_only_if_one_gets_no_requests() {
    // Columns: the older path, the newer path, the newer Ingress's guard, the Service for `/v1`,
    // the Service for `/v1/`, and whether a conflict is reported.
    #[rustfmt::skip] // a table
    let cases = [
        ("a/v[0-9]", "a/v[0-9]/", "", "old", "new", false),
        ("a/v[0-9]/", "a/v[0-9]", "", "new", "old", false),
        ("/v[0-9]", "/v[0-9]/", "", "old", "new", false),
        ("a/v1", "a/v1/", "", "old", "new", false),
        ("a/v[0-9]", "a/v[0-9]/", GUARD, "old", "new", false),
        // The guarded path also takes `/v1/`, so the older path gets no requests.
        ("a/v[0-9]/", "a/v[0-9]", GUARD, "new", "new", true),
        ("a/v[0-9]/", "a/v[0-9]/", "", "404", "old", true),
    ];
    for (older, newer, guard, bare, with_slash, conflicts) in cases {
        let table = Table::build(&[
            ingress("n/1", &[REGEX], &[(older, "old")]),
            ingress("n/2", &[REGEX, guard], &[(newer, "new")]),
        ]);
        check(&table, &[("a/v1", bare), ("a/v1/", with_slash)]);
        let is_reported = problems(&table, "n/2").contains("PathConflict");
        assert_eq!(is_reported, conflicts, "{older} {newer} {guard}");
    }
}

#[test]
fn a_guarded_prefix_is_also_read_as_an_expression() {
    // Neither Ingress enables regular expressions. The open path `/x/*` is only compared literally.
    let mut guarded = ingress("n/1", &[GUARD], &[("a/v[0-9]", "private")]);
    let rules = guarded.spec.as_mut().unwrap().rules.as_mut().unwrap();
    rules[0].http.as_mut().unwrap().paths[0].path_type = "Prefix".into();
    let table = Table::build(&[
        guarded,
        ingress("n/2", &[], &[("a/", "open"), ("a/x/*", "x")]),
    ]);
    check(
        &table,
        &[
            ("a/v1", "private"),
            ("a/v[0-9]", "private"),
            ("a/x/y", "open"),
        ],
    );
    assert!(problems(&table, "n/2").starts_with("LiteralPath"));
}

#[test]
fn an_invalid_or_costly_expression_does_not_expose_a_guarded_path() {
    // The first expression is too large and the second uses lookahead, so both rules are rejected.
    // If they were guarded, their requests must be refused instead of reaching the open rule `/`.
    // The third expression is valid, but takes too much work on a long path.
    let broken = [
        ("a/big/(a{100}){100}", "big"),
        ("a/look/(?!public)", "look"),
        ("a/slow/(a?){50}b", "slow"),
    ];
    for (guard, expected) in [("", "open"), (GUARD, "Closed")] {
        let table = Table::build(&[
            ingress("n/1", &[REGEX, guard], &broken),
            ingress("n/2", &[], &[("a/", "open")]),
        ]);
        let long = "a".repeat(60_000);
        #[rustfmt::skip] // a table
        check(&table, &[
            ("a/big/x", expected), ("a/LOOK/x", expected), ("a/slow/aab", "slow"),
            (&format!("a/slow/{long}"), "TooCostly"), (&format!("a/{long}"), "open"),
        ]);
        let problems = problems(&table, "n/1");
        assert!(
            problems.contains("too costly") && problems.contains("no lookaround"),
            "{problems}"
        );
    }
}

/// The namespace `m` must not take `/shop` from `n` with the longer expression `/(.?){50}.*`.
/// Between namespaces, only an expression's literal start counts, which here is `/`.
#[test]
fn a_regex_path_competes_with_other_namespaces_only_by_its_literal_prefix() {
    for host in ["", "a"] {
        let url = |path: &str| format!("{host}{path}");
        let mut owner = ingress("n/1", &[], &[(&url("/shop"), "shop")]);
        owner.metadata.annotations =
            Some([("ingress.caravel.io/shared-with".into(), "*".into())].into());
        let greedy = [
            (&*url("/(.?){50}.*"), "greedy"),
            (&url("/api(/|$)(.*)"), "api"),
            (&url("/api/v[0-9]/long"), "v"),
        ];
        let table = Table::build(&[owner, ingress("m/2", &[REGEX], &greedy)]);
        let long = url(&format!("/shop/{}", "a".repeat(60_000)));
        check(
            &table,
            &[
                ("a/shop/x", "shop"),
                (&long, "shop"),
                ("a/api/x", "api"),
                ("a/api/v1/long", "v"),
                ("a/x", "greedy"),
            ],
        );
        assert_eq!(problems(&table, "m/2"), "");
    }
}

#[test]
fn targets_are_rewritten_as_by_nginx() {
    // Columns: the rule's path, `rewrite-target`, the request's target, and the result.
    for (path, rewrite_target, sent, expected) in [
        ("/app(/|$)(.*)", "/$2", "/App/a/b?c=d", "/a/b?c=d"),
        ("/app(/|$)(.*)", "/$2", "/app", "/"),
        (
            "/app/(.*)",
            "$1",
            "/app//a%20b%3F%2525%c3%a9",
            "/a%20b%3F%2525%C3%A9",
        ),
        ("/app/(.*)", "/x?p=$1", "/app/a&b?c", "/x?p=a%26b&c"),
        // A final `?` drops the request's query.
        ("/app/(.*)", "/$1?", "/app/a?c", "/a"),
        ("/app", "/", "/app/a", "/"),
        ("/", "/", "/a", "unchanged"),
        (
            "/(.*)",
            "https://b.test/$1",
            "/a?c",
            "to https://b.test/a?c",
        ),
    ] {
        let annotation = format!("rewrite-target={rewrite_target}");
        let table = Table::build(&[ingress(
            "n/1",
            &[&annotation],
            &[(&format!("a{path}"), "web")],
        )]);
        let head = http::Request::get(sent).body(()).unwrap().into_parts().0;
        let route = table.find("a", head.uri.path()).unwrap();
        let found = match route.rewrite(&Variables::of(&head)).unwrap() {
            Some(Rewritten::Target(target, _)) => target,
            Some(Rewritten::Redirect(url)) => format!("to {url}"),
            None => "unchanged".into(),
        };
        assert_eq!(found, expected, "{path} {rewrite_target} {sent}");
    }
}

#[test]
fn a_redirected_request_reaches_no_backend() {
    const ROOT: &[&str] = &["app-root=/pub/", "rewrite-target=/public/$2"];
    const MOVED: &str = "permanent-redirect=https://b.test$request_uri";
    // Columns: the annotations, the request's target, and the response. `Variables::of` pretends
    // that the request was sent to `https://a.test:8443`.
    #[rustfmt::skip] // a table
    let cases: &[(&[&str], &str, &str)] = &[
        (ROOT, "/", "302 https://a.test:8443/pub/"),
        (ROOT, "//", "302 https://a.test:8443/pub/"),
        (ROOT, "/%2F", "302 https://a.test:8443/pub/"),
        (ROOT, "/pub/a", "served"),
        (&[REGEX, MOVED], "/pub?a", "301 https://b.test/pub?a"),
        (&[REGEX, MOVED, "permanent-redirect-code=308"], "/pub", "308 https://b.test/pub"),
        // 200 is not a redirect status, so the default applies.
        (&[REGEX, MOVED, "permanent-redirect-code=200"], "/pub", "301 https://b.test/pub"),
        (&[REGEX, MOVED, "temporal-redirect=/new/$2"], "/pub/a%0db", "302 /new/a%0Db"),
    ];
    for (annotations, sent, expected) in cases {
        let table = Table::build(&[ingress("n/1", annotations, &[("a/pub(/|$)(.*)", "web")])]);
        let head = http::Request::get(*sent).body(()).unwrap().into_parts().0;
        let route = table.find("a", head.uri.path()).unwrap();
        let redirect = route.redirect(&Variables::of(&head)).unwrap();
        let found = redirect.map(|(status, url)| format!("{} {url}", status.as_u16()));
        assert_eq!(found.as_deref().unwrap_or("served"), *expected, "{sent}");
    }
}

#[test]
fn a_canary_needs_a_main_ingress_in_the_same_namespace_and_no_different_guard() {
    const CANARY: &str = "canary=true";
    for host in ["", "a"] {
        let urls = ["/p", "/r/.*", "/alone"].map(|path| format!("{host}{path}"));
        let rules = |service| urls.each_ref().map(|url| (&**url, service));
        // Columns: the canary's name, the guards of the main Ingress and of the canary, and why the
        // canary is ignored, if it is.
        for (name, main_guard, canary_guard, why_ignored) in [
            ("n/1", GUARD, "", ""),
            ("n/1", GUARD, GUARD, ""),
            ("n/1", "", GUARD, "access rules differ"),
            ("m/3", "", "", "no other Ingress"),
        ] {
            // The main Ingress has only the first two paths, so `/alone` is the canary's only.
            let main = ingress("n/2", &[REGEX, main_guard], &rules("main")[..2]);
            let table = Table::build(&[
                main,
                ingress(name, &[CANARY, canary_guard], &rules("canary")),
            ]);
            check(
                &table,
                &[("a/p", "main"), ("a/r/x", "main"), ("a/alone", "404")],
            );
            for path in ["/p", "/r/x"] {
                let canary = table.canary(&table.find("a", path).unwrap());
                assert_eq!(
                    canary.is_some(),
                    why_ignored.is_empty(),
                    "{host}{path}: {why_ignored}"
                );
            }
            let problems = problems(&table, name);
            // The host `a` belongs to the namespace `n`, so `m` gets a different problem.
            if name == "m/3" && host == "a" {
                assert!(problems.starts_with("HostConflict"), "{problems}");
                continue;
            }
            assert!(
                problems.contains(why_ignored) && problems.contains("/alone gets no requests"),
                "{problems}"
            );
            if why_ignored.is_empty() {
                assert_eq!(problems.lines().count(), 1, "{problems}");
            }
        }
    }
}
