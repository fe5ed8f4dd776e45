//! Tests which Gateway API route a request matches.
//!
//! A *guard* is a rule without backends, which blocks the requests that it matches.

use serde_json::{Value, from_value, json};

use super::*;

/// A route in the namespace `a` with the single match `given`. The route's target is its own name,
/// so that `find` can return the name.
fn route(name: &'static str, hostnames: &[&str], given: Value) -> Arc<Compiled<&'static str>> {
    let route = json!({
        "name": {"namespace": "a", "name": name}, "parents": [{"uid": "g", "listener": "l"}],
        "hostnames": hostnames, "rules": [{"matches": [given]}],
    });
    Arc::new(Compiled::new(from_value(route).unwrap(), |_| name).unwrap())
}

/// The name of the route that a request matches. `line` is the method, the host and the path with
/// its query, followed by any values of the header `version`.
fn find(table: &Table<&'static str>, line: &str) -> Result<Option<&'static str>, TooCostly> {
    let words = Vec::from_iter(line.split(' '));
    let (method, host, target) = (words[0], words[1], words[2]);
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let header = |value: &&str| ("version".parse().unwrap(), value.parse().unwrap());
    let request = Request {
        method,
        path: &normal(path),
        query,
        headers: &words[3..].iter().map(header).collect(),
    };
    // The request arrives at the listener `l` of the Gateway `g`.
    let found = table.route(("g", "l"), host, request)?;
    Ok(found.map(|found| found.compiled.targets))
}

#[test]
fn the_most_specific_match_wins_whatever_the_insertion_order() {
    let version = json!([{"name": "Version", "value": "2"}]);
    let mut routes = vec![
        route("root", &[], json!({})),
        route("same, later name", &[], json!({})),
        route("prefix", &[], json!({"path": {"prefix": "/a"}})),
        route("longer", &[], json!({"path": {"prefix": "/a/b"}})),
        route("exact", &[], json!({"path": {"exact": "/a/b"}})),
        route("regex", &[], json!({"path": {"regex": "/a/b/[0-9]+"}})),
        route("method", &[], json!({"method": "PUT"})),
        route("header", &[], json!({"headers": version})),
        route(
            "query",
            &[],
            json!({"query": [{"name": "q", "value": "x y"}]}),
        ),
        route("wildcard", &["*.b.test"], json!({})),
        route("host", &["a.b.test"], json!({"path": {"prefix": "/own"}})),
    ];
    for _ in 0..2 {
        let mut table = Table::default();
        routes.iter().for_each(|route| table.insert(route));
        for (request, expected) in [
            ("GET a.test /ab", "root"),
            ("GET a.test /a/", "prefix"),
            // The path outranks the method, then come the headers, and then the query.
            ("PUT a.test /a/b/", "longer"),
            ("GET a.test /a/b", "exact"),
            ("GET a.test /a/b/12", "regex"),
            ("PUT a.test /?q=x+y 2", "method"),
            ("GET a.test /?q=x+y 2", "header"),
            // A header with two values does not match. Of a repeated parameter, the first counts.
            ("GET a.test /?q=x%20y&q=z 2 3", "query"),
            ("GET a.b.test /own/1", "host"),
            // The hostname outranks the path.
            ("GET a.b.test /a/b", "wildcard"),
            ("GET b.test /own", "root"),
        ] {
            assert_eq!(find(&table, request), Ok(Some(expected)), "{request}");
        }
        let before = table.clone();
        routes.iter().for_each(|route| table.remove(route));
        assert!(table.buckets.is_empty() && table.hosts.is_empty());
        assert_eq!(find(&before, "GET a.test /"), Ok(Some("root")));
        routes.reverse();
    }
}

#[test]
fn a_request_over_the_regex_budget_fails_instead_of_matching_a_less_specific_route() {
    let mut table = Table::default();
    table.insert(&route("open", &[], json!({})));
    table.insert(&route(
        "guarded",
        &[],
        json!({"path": {"regex": "/(a*){50}.*"}}),
    ));
    assert_eq!(find(&table, "GET a.test /aa"), Ok(Some("guarded")));
    let long = format!("GET a.test /{}", "a".repeat(60_000));
    assert_eq!(find(&table, &long), Err(TooCostly));
}

#[test]
fn a_rule_matches_every_spelling_of_its_path() {
    for (kind, path, sent) in [
        ("prefix", "/admin", "//%61dmin/a"),
        ("prefix", "/%7ea", "/~a/b"),
        ("exact", "/caf%c3%a9", "/caf%C3%A9"),
        ("regex", "/caf%c3%a9%2B[%a-f0-9]+", "/café+%20"),
        ("regex", "/büro/.*", "/b%c3%bcro/a"),
    ] {
        let mut table = Table::default();
        table.insert(&route("own", &[], json!({"path": {kind: path}})));
        assert_eq!(
            find(&table, &format!("GET a.test {sent}")),
            Ok(Some("own")),
            "{path}"
        );
    }
}

/// A route with eight matches of the same regular expression. It is older than the routes that
/// `route` builds, and so takes precedence. Without `backends`, its rule is a guard.
fn regex_route(namespace: &str, expression: &str, backends: Value) -> Route {
    let route = json!({
        "name": {"namespace": namespace, "name": "first"}, "parents": [{"uid": "g", "listener": "l"}], "created": -1,
        "rules": [{"matches": vec![json!({"path": {"regex": expression}}); 8], "backends": backends}],
    });
    from_value(route).unwrap()
}

#[test]
fn the_regex_step_budget_for_route_matching_is_per_namespace() {
    let service = json!([{"weight": 1, "service": 0}]);
    // Each namespace has its own CPU budget for matching a request, counted in steps.
    // Columns: the namespace and the backends of a costly route, and the result for a request that
    // the route `own` of namespace `a` matches.
    for (namespace, backends, expected) in [
        ("b", service.clone(), Ok(Some("own"))),
        ("a", service, Err(TooCostly)),
        // A guard that cannot be evaluated must not let the request pass.
        ("b", json!([]), Err(TooCostly)),
    ] {
        let mut table = Table::default();
        table.insert(&route("own", &[], json!({"path": {"regex": "/x+"}})));
        let costly = regex_route(namespace, "/(x*){50}[yz]", backends);
        table.insert(&Arc::new(Compiled::new(costly, |_| "costly").unwrap()));
        assert_eq!(
            find(&table, &format!("GET a.test /{}", "x".repeat(4000))),
            expected
        );
    }
}

#[test]
fn guards_that_do_not_match_block_no_request_of_another_namespace() {
    let service = json!([{"weight": 1, "service": 0}]);
    for expression in [
        ".*/[a-z]{1,120}/v1",
        "(.?){100}/v1/.*",
        "[a-z/]{1,120}[A-Z]",
    ] {
        let mut table = Table::default();
        table.insert(&route("own", &[], json!({})));
        let mut others = vec![regex_route("b", expression, json!([])); 50];
        // These rules are not guards. They use up the budget of their namespace before the
        // guards are tried.
        others.push(Route {
            created: -2,
            ..regex_route("b", "(.*){100}[A-Z]", service.clone())
        });
        for other in others {
            table.insert(&Arc::new(Compiled::new(other, |_| "other").unwrap()));
        }
        let request = format!("GET a.test /page-{}", "0".repeat(2000));
        assert_eq!(find(&table, &request), Ok(Some("own")), "{expression}");
    }
}

#[test]
fn a_route_that_is_not_accepted_keeps_its_guards_in_its_namespace() {
    for (namespace, expected) in [("a", "closed"), ("b", "open")] {
        let mut table = Table::default();
        // `closed` reduces a route that was not accepted to its guards. Lookahead is unsupported,
        // so this guard blocks by the expression's literal prefix, `/admin/`.
        let closed = regex_route(namespace, "(?i)^/Admin/(?!public)", json!([])).closed();
        table.insert(&Arc::new(
            Compiled::new(closed.unwrap(), |_| "closed").unwrap(),
        ));
        assert_eq!(find(&table, "GET a.test /admin/a"), Ok(None));
        table.insert(&route("open", &[], json!({})));
        assert_eq!(find(&table, "GET a.test /admin/a"), Ok(Some(expected)));
        assert_eq!(find(&table, "GET a.test /shop"), Ok(Some("open")));
    }
    assert_eq!(
        regex_route("a", "(", json!([{"weight": 1, "service": 0}])).closed(),
        None
    );
}
