//! Tests that an annotation that restricts access (a *guard*) protects at least the requests that
//! it would protect in ingress-nginx. A rule without a guard is *open*.
//!
//! `ingress("n/2", &[GUARD], &[("a/x", "web")])` builds an Ingress from three arguments:
//!
//! - Its namespace and name. The name is a number, and `n/2` is newer than `n/1`.
//! - Its annotations. `GUARD` is a source IP allowlist.
//! - Its rules, each a URL and a Service. The URL `a/x` is the path `/x` on the host `a`, and `/x`
//!   is that path in a rule without a host.
//!
//! `check` asserts each URL's result: a Service, `404`, or `Closed` for a 403.

use k8s_openapi::api::networking::v1::Ingress;

use super::annotation_tests::{GUARD, REGEX, check, ingress, problems};
use super::*;

const SPECIFIC: &str = "ImplementationSpecific";
const REWRITE: &str = "rewrite-target=/";

fn with_path_type(path_type: &str, mut ingress: Ingress) -> Ingress {
    for rule in ingress.spec.as_mut().unwrap().rules.iter_mut().flatten() {
        rule.http.as_mut().unwrap().paths[0].path_type = path_type.into();
    }
    ingress
}

#[test]
fn a_request_that_ingress_nginx_would_guard_does_not_reach_an_open_rule() {
    // Columns: the guarded rule's path type, its path, the open Ingress's annotation, the path that
    // the open Ingress serves in addition to `/`, the request's path, and the Service that gets the
    // request.
    #[rustfmt::skip] // a table
    let cases = [
        // An `ImplementationSpecific` path is a case-sensitive string prefix.
        (SPECIFIC, "/admin", "", "/x", "/admin.php", "guarded"),
        (SPECIFIC, "/admin", "", "/x", "/ADMIN", "open"),
        (SPECIFIC, "/admin/", "", "/x", "/admin.php", "open"),
        // The longer path wins, whether it is open or guarded.
        (SPECIFIC, "/admin", "", "/adminer", "/adminer", "open"),
        (SPECIFIC, "/a/b", "", "/a", "/a/bc", "guarded"),
        // The other path types match as the Ingress specification says.
        ("Prefix", "/admin", "", "/x", "/admin.php", "open"),
        ("Exact", "/admin", "", "/x", "/admin/", "open"),
        // A rewrite to the rule's own path, here `/`, changes nothing.
        ("Exact", "/admin", REWRITE, "/", "/admin/", "open"),
        // Any other rewrite, or `use-regex`, turns all paths of the host into regular expressions.
        // They match a prefix of the request, and ignore case.
        ("Exact", "/admin", REWRITE, "/x", "/admin/", "guarded"),
        ("Exact", "/v[0-9]", REWRITE, "/x", "/v1", "guarded"),
        ("Prefix", "/admin", REWRITE, "/x", "/Admin.php", "guarded"),
        ("Prefix", "/admin", REWRITE, "/admin/public", "/admin/public", "open"),
        ("Prefix", "/admin", REGEX, "/", "/ADMIN", "guarded"),
        ("Prefix", "/a.b", REGEX, "/", "/a/b", "guarded"),
        (SPECIFIC, "/private/.+", REWRITE, "/x", "/private/x", "guarded"),
        (SPECIFIC, "/keys?/a", REWRITE, "/x", "/key/a", "guarded"),
        (SPECIFIC, "/a{2}", REWRITE, "/x", "/aa", "guarded"),
        (SPECIFIC, "/a.+d", REGEX, "/abc", "/abcd", "guarded"),
    ];
    let mut wrong = Vec::new();
    for case @ (path_type, path, annotation, open_path, requested, expected) in cases {
        // A redirect counts as a guard too, because it keeps requests from the backend.
        for (host, guard) in [("a", GUARD), ("", GUARD), ("a", "temporal-redirect=/")] {
            let [path, root, open_path] =
                [path, "/", open_path].map(|path| format!("{host}{path}"));
            let table = Table::build(&[
                with_path_type(path_type, ingress("n/2", &[guard], &[(&path, "guarded")])),
                ingress(
                    "n/1",
                    &[annotation],
                    &[(&root, "open"), (&open_path, "open")],
                ),
            ]);
            if table.route("a", requested).unwrap().service != expected {
                wrong.push(format!("{case:?} {host} {guard}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn the_looser_matching_of_ingress_nginx_applies_only_to_guarded_rules_within_a_namespace() {
    let table = Table::build(&[
        ingress("m/1", &[GUARD], &[("/s", "theirs")]),
        ingress("n/2", &[], &[("/", "open"), ("/a", "plain")]),
        ingress("n/3", &[GUARD, REGEX, "app-root=/p"], &[("b/p", "p")]),
        ingress("n/4", &[], &[("b/", "open")]),
    ]);
    // `/shop` starts with the guarded `/s`, but that rule is in another namespace than `/`.
    check(&table, &[("a/shop", "open"), ("a/s", "theirs")]);
    // `/about` starts with `/a`, but that rule is open.
    check(&table, &[("a/about", "open")]);
    // `app-root` gives the guarded `n/3` the exact path `/`, which must not match as a prefix.
    check(&table, &[("b/x", "open")]);
}

#[test]
fn an_unsupported_host_wide_guard_closes_the_other_rules_of_its_namespace_on_that_host() {
    // Columns: an annotation that the proxy may not support, and the result for the other rules of
    // its namespace on that host.
    for (annotation, expected) in [
        ("auth-tls-secret=n/ca", "Closed"),
        ("server-snippet=auth_request /a;", "Closed"),
        ("auth-tls-verify-client=off", "open"),
        ("configuration-snippet=auth_request /a;", "open"),
    ] {
        // `n/1` shares its hosts with other namespaces. The annotation may close only rules of its
        // own namespace and host: `n/2` must not close `a/guest`, and `o/4` must not close `b/`.
        let mut open = ingress("n/1", &[], &[("a/", "open"), ("a/x", "open"), ("b/", "b")]);
        open.metadata.annotations =
            Some([("ingress.caravel.io/shared-with".into(), "*".into())].into());
        let closed = ingress("n/2", &[annotation], &[("a/mtls", "mtls")]);
        let guest = ingress("m/3", &[], &[("a/guest", "guest")]);
        let stranger = ingress("o/4", &[annotation], &[("b/o", "o")]);
        let mut table = Table::build([&open, &closed, &guest, &stranger]);
        #[rustfmt::skip] // a table
        check(&table, &[("a/", expected), ("a/x", expected), ("a/guest", "guest"), ("b/", "b")]);
        let events = problems(&table, "n/1").matches("IngressClosed").count();
        assert_eq!(events, usize::from(expected == "Closed"), "{annotation}");

        // Removing the guarded Ingress opens the rules again, and the Events of `n/1` are updated.
        let removed = Rules::of(&closed).unwrap();
        table.set(&removed.name, None);
        check(&table, &[("a/", "open")]);
        let affected = table.affected(&removed);
        if events > 0 {
            assert!(affected.contains(&ObjectName::new("n", "1")));
        }
    }
}

#[test]
fn a_guard_applies_however_the_path_is_percent_encoded() {
    for annotation in ["", REGEX] {
        // Columns: the guarded rule's URL, and a request that it must match.
        for (url, requested) in [
            ("a/my%20files", "a//%6dy%20files/a"),
            ("a/caf%c3%a9", "a/caf%C3%A9.php"),
            ("a/büro", "a/b%c3%bcro"),
            ("a/x%20y/.*", "a/x%20y/z"),
        ] {
            let table = Table::build(&[
                ingress("n/1", &[], &[("a/", "open")]),
                ingress("n/2", &[GUARD, annotation], &[(url, "guarded")]),
            ]);
            check(&table, &[(requested, "guarded")]);
        }
    }
}

/// An Ingress with a rule that would match [`admin_url`], but is not served.
struct Unserved {
    ingress: Ingress,
    /// Whether the Ingress still claims the host `a.t`.
    claims_host: bool,
}

/// The URL `a.t/adminnn...`, whose path is longer than that of a rule may be.
fn admin_url() -> String {
    format!("a.t/admin{}", "n".repeat(2000))
}

/// Builds the Ingress `name` in five variants, whose rule is not served for different reasons.
fn unserved_variants(name: &str, guard: &str) -> [Unserved; 5] {
    let with_second_rule =
        |url: &str| ingress(name, &[guard], &[("b.u/", "first"), (url, "admin")]);
    let over_budget = |mut ingress: Ingress, served_rule_count: usize| {
        crate::tenancy::served::record(&mut ingress, Some(served_rule_count));
        Unserved {
            ingress,
            claims_host: false,
        }
    };
    let invalid = |ingress: Ingress| Unserved {
        ingress,
        claims_host: true,
    };

    let mut without_service = with_second_rule("a.t/admin");
    let spec = without_service.spec.as_mut().unwrap();
    let second_rule = &mut spec.rules.as_mut().unwrap()[1];
    second_rule.http.as_mut().unwrap().paths[0].backend.service = None;

    let urls = Vec::from_iter(('a'..='z').map(|host| format!("{host}.t/admin")));
    let many_rules = Vec::from_iter(urls.iter().map(|url| (url.as_str(), "admin")));

    let all_over_budget = over_budget(with_second_rule("a.t/admin"), 0);
    let regex_over_budget = over_budget(with_second_rule("a.t/adm.*"), 1);
    let many_hosts_over_budget = over_budget(ingress(name, &[guard], &many_rules), 0);
    let path_too_long = invalid(with_second_rule(&admin_url()));
    let backend_missing = invalid(without_service);
    [
        all_over_budget,
        regex_over_budget,
        many_hosts_over_budget,
        path_too_long,
        backend_missing,
    ]
}

/// The rules that match every request for `a.t`: by its host, by a wildcard, and without a host.
const OPEN_URLS: [&str; 3] = ["a.t/", "*.t/", "/"];

/// Builds a table of `unserved` and the Ingress `n/1`, which has an open rule for `open_url`.
fn table_with_open_rule(open_url: &str, unserved: &Unserved) -> Table {
    // Unserved rules are not charged to the budget, so even 26 of them must compile to few items.
    assert!(Rules::of(&unserved.ingress).unwrap().items.len() <= 8);
    let open = ingress("n/1", &[], &[(open_url, "open"), ("c.u/", "other")]);
    Table::build([&open, &unserved.ingress])
}

#[test]
fn a_guarded_rule_that_is_not_served_still_blocks_requests_in_its_namespace() {
    let request = admin_url();
    for (guard, expected) in [(GUARD, "Closed"), ("", "open")] {
        for unserved in unserved_variants("n/2", guard) {
            for open_url in OPEN_URLS {
                let table = table_with_open_rule(open_url, &unserved);
                check(&table, &[(request.as_str(), expected)]);
                // Other paths and other hosts are not affected.
                check(&table, &[("a.t/shop", "open"), ("c.u/admin", "other")]);
            }
        }
    }
}

#[test]
fn a_guarded_rule_that_is_not_served_closes_no_rule_of_another_namespace() {
    let request = admin_url();
    for unserved in unserved_variants("m/2", GUARD) {
        for open_url in OPEN_URLS {
            let table = table_with_open_rule(open_url, &unserved);
            // If the namespace `m` owns a.t, its requests get 404 instead of reaching `n`. Only a
            // rule for exactly a.t keeps the host for `n`: a wildcard would need the API server's
            // record of who claimed it first, which these Ingresses lack.
            let is_owned_by_m = unserved.claims_host && open_url != "a.t/";
            let expected = if is_owned_by_m { "404" } else { "open" };
            check(
                &table,
                &[(request.as_str(), expected), ("a.t/shop", expected)],
            );
            check(&table, &[("c.u/admin", "other")]);
        }
    }
}

#[test]
fn a_guarded_rule_does_not_lose_its_path_to_an_open_one() {
    for path_type in ["Exact", "Prefix"] {
        // The newer rule is guarded. Columns: the older rule's guard, and the rule that wins.
        for (older_guard, expected) in [("", "newer"), ("denylist-source-range=192.0.2.1", "older")]
        {
            let table = Table::build(&[
                with_path_type(
                    path_type,
                    ingress("n/1", &[older_guard], &[("a/p", "older")]),
                ),
                with_path_type(path_type, ingress("n/2", &[GUARD], &[("a/p", "newer")])),
            ]);
            check(&table, &[("a/p", expected)]);
            assert_eq!(
                problems(&table, "n/2").contains("is not served"),
                expected == "older"
            );
        }
    }
}

#[test]
fn costly_expressions_do_not_fail_the_requests_of_other_namespaces() {
    // The owner shares its host, and has eight expensive expressions. Neither their cost nor their
    // refusal of a line break (`%0a`) may affect the requests for the namespaces `m` and `o`.
    let mut owner = ingress("n/1", &[REGEX], &[("a/(a?){50}b", "costly"); 8]);
    owner
        .metadata
        .annotations
        .as_mut()
        .unwrap()
        .insert("ingress.caravel.io/shared-with".into(), "*".into());
    let table = Table::build(&[
        owner,
        ingress(
            "m/2",
            &[REGEX],
            &[("a/guest/(a?){50}", "guest"), ("a/elsewhere/.*", "guest")],
        ),
        ingress("o/3", &[], &[("a/o", "plain")]),
    ]);
    check(
        &table,
        &[
            (&format!("a/guest/{}", "x".repeat(2000)), "guest"),
            ("a/o/%0a", "plain"),
        ],
    );
}
