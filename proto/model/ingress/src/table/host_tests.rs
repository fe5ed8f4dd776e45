//! Tests the annotations that apply to a whole host, such as `server-alias`, `server-snippet` and
//! `ssl-passthrough`.
//!
//! `ingress` takes a name `NAMESPACE/NUMBER`, annotations, and pairs of a URL and a Service. A
//! lower number makes an older Ingress. The URL `a/x` is the path `/x` on the host `a`. A *guard*
//! is an annotation that restricts access, and `solver` is cert-manager's Service for ACME
//! challenges.
//!
//! `outcome` describes how a request is handled:
//!
//! - `web /x`: it is forwarded to the Service `web`, with the path `/x`.
//! - `403` or `308 URL`: the proxy itself responds with that status.
//! - `Closed`: a guard refuses it, or the host has a guard that the proxy cannot enforce.
//! - `no rule`: no rule matches.

use super::annotation_tests::{GUARD, ingress, problems};
use super::snippet_tests::outcome;
use super::*;

const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/t0k-en";

#[test]
fn an_alias_has_the_rules_and_the_guards_of_its_host() {
    let table = Table::build(&[
        ingress(
            "n/1",
            &["server-alias=b, *.c,own", "from-to-www-redirect=true"],
            &[("a/", "web"), ("www.d/", "web")],
        ),
        ingress(
            "n/2",
            &[GUARD, "server-snippet=location /x { deny all; }"],
            &[("a/admin", "admin")],
        ),
        ingress(
            "n/3",
            &[],
            &[(&format!("b{CHALLENGE_PATH}"), "solver"), ("own/p", "own")],
        ),
    ]);
    #[rustfmt::skip] // a table
    let cases = [
        // The aliases `b` and `*.c` have the rules, the guard and the snippet of `a`.
        ("b/", "web /"), ("x.c/", "web /"), ("b/admin.php", "Closed"), ("x.c/x", "403"),
        // The snippet does not apply to another host.
        ("www.d/x", "web /x"),
        // `own` does not become an alias, because it has a rule of its own.
        ("own/", "no rule"),
        // `from-to-www-redirect` works in both directions.
        ("www.a/x?q", "308 https://a/x?q"), ("d/", "308 https://www.d/"),
        // A challenge is served, and its rule does not keep `b` from being an alias.
        (&format!("b{CHALLENGE_PATH}"), &format!("solver {CHALLENGE_PATH}")),
    ];
    for (url, expected) in cases {
        assert_eq!(outcome(&table, url), expected, "{url}");
    }
}

#[test]
fn an_ingress_without_paths_applies_to_its_host_except_for_acme_challenges() {
    // Columns: the annotation of the Ingress without paths, and the outcomes for `/` and `/p`.
    // A redirect annotation applies only where no other path matches, whereas a snippet applies to
    // every path. The proxy cannot enforce `auth_request`, so it refuses the host's requests.
    for (annotation, at_root, at_p) in [
        ("permanent-redirect=https://b/", "301 https://b/", "web /p"),
        ("rewrite-target=https://b/", "302 https://b/", "web /p"),
        (
            "server-snippet=return 301 https://b$request_uri;",
            "301 https://b/",
            "301 https://b/p",
        ),
        // The Ingress without paths takes the request for `/`, and has no Service to send it to.
        ("server-snippet=location /p { deny all; }", "404", "403"),
        ("server-snippet=auth_request /a;", "no rule", "Closed"),
    ] {
        let mut bare = ingress("n/1", &[annotation], &[("a/", "")]);
        bare.spec.as_mut().unwrap().rules.as_mut().unwrap()[0].http = None;
        let challenge = format!("a{CHALLENGE_PATH}");
        let table = Table::build(&[
            bare,
            ingress("n/2", &[], &[(&challenge, "solver"), ("a/p", "web")]),
        ]);
        let found = ["a/", "a/p", &challenge].map(|url| outcome(&table, url));
        assert_eq!(found, [at_root, at_p, &format!("solver {CHALLENGE_PATH}")]);
    }
}

#[test]
fn all_distinct_snippets_of_a_host_apply_up_to_a_limit() {
    // Columns: how many distinct snippets the nine Ingresses have, and the outcome for `/7`. A
    // single snippet denies only `/0`, and eight deny `/0` to `/7`. With more than eight distinct
    // snippets, all requests for the host are refused.
    for (distinct_snippets, expected) in [(1, "web /7"), (8, "403"), (9, "Closed")] {
        let with_snippet = |number: usize| {
            let snippet = format!(
                "server-snippet=location /{} {{ deny all; }}",
                number % distinct_snippets
            );
            ingress(&format!("n/{number}"), &[&snippet], &[("a/", "web")])
        };
        let ingresses = Vec::from_iter((1..=9).map(with_snippet));
        assert_eq!(outcome(&Table::build(&ingresses), "a/7"), expected);
    }
}

#[test]
fn tls_is_passed_through_only_where_no_guard_would_be_bypassed() {
    // Columns: the URL of the passthrough rule, a further annotation on its Ingress, an annotation
    // on another Ingress of the host, and whether TLS is passed through.
    for (url, on_same_ingress, on_other_ingress, expected) in [
        ("a/", "", "", true),
        // The passthrough rule has the same guard as the other Ingress.
        ("a/", GUARD, GUARD, true),
        // This snippet restricts nothing.
        ("a/", "", "server-snippet=server_tokens off;", true),
        // Only a whole host can be passed through.
        ("a/p", "", "", false),
        // These guards would be bypassed.
        ("a/", "auth-url=http://sso.test/", "", false),
        ("a/", "", GUARD, false),
        ("a/", "", "server-snippet=location /x { deny all; }", false),
    ] {
        let table = Table::build(&[
            ingress(
                "n/1",
                &["ssl-passthrough=true", "server-alias=b", on_same_ingress],
                &[(url, "tls")],
            ),
            ingress(
                "n/2",
                &[on_other_ingress],
                &[("a/admin", "admin"), ("c/", "plain")],
            ),
            // cert-manager gives its solver a list that allows everybody, which is not a guard.
            ingress(
                "n/3",
                &["whitelist-source-range=0.0.0.0/0"],
                &[(&format!("a{CHALLENGE_PATH}"), "solver")],
            ),
        ]);
        // The alias `b` behaves like `a`, and the unrelated host `c` is never passed through.
        let found = ["a", "b", "c"].map(|host| table.passthrough(host).is_some());
        assert_eq!(
            found,
            [expected, expected, false],
            "{url} {on_same_ingress} {on_other_ingress}"
        );
        assert_eq!(problems(&table, "n/1").is_empty(), expected);
    }
}

#[test]
fn a_default_backend_in_another_namespace_is_ignored() {
    for (annotation, expected) in [
        ("default-backend=sorry", Some("sorry")),
        ("default-backend=m/sorry", None),
    ] {
        let table = Table::build(&[ingress("n/1", &[annotation], &[("a/", "web")])]);
        assert_eq!(
            table
                .find("a", "/")
                .unwrap()
                .fallback()
                .map(|backend| &*backend.service),
            expected
        );
    }
}

#[test]
fn an_alias_does_not_affect_a_host_that_has_its_own_rules() {
    let snippet = "server-snippet=rewrite ^ https://$server_name/x;";
    // The alias `b` is ignored, because another Ingress has rules for that host. `c` gets the
    // snippet and the certificate of `a`.
    let mut main = ingress("n/1", &["server-alias=b,c", snippet], &[("a/", "web")]);
    let tls = serde_json::json!([{"hosts": ["a"], "secretName": "a"}]);
    main.spec.as_mut().unwrap().tls = serde_json::from_value(tls).unwrap();
    let table = Table::build(&[main, ingress("n/2", &[], &[("b/", "own")])]);
    assert_eq!(
        ["b/", "c/"].map(|url| outcome(&table, url)),
        ["own /", "302 https://a/x"]
    );
    assert_eq!(
        ["b", "c"].map(|host| table.secret(host).is_some()),
        [false, true]
    );
}
