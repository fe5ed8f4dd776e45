//! Tests which Gateway API route a request matches.
//!
//! A *guard* is a rule without backends, which blocks the requests that it matches. A route that
//! was not accepted is *closed*: it keeps only its guards, and they block only requests that
//! another route of its namespace would serve.

use serde_json::{Value, from_value, json};

use super::*;

/// A route in the namespace `a` with a single match. The route's target is its own name, so that
/// `find` can return the name.
fn route_in_a(
    name: &'static str,
    hostnames: &[&str],
    route_match: Value,
) -> Arc<Compiled<&'static str>> {
    let route = json!({
        "name": {"namespace": "a", "name": name}, "parents": [{"uid": "g", "listener": "l"}],
        "hostnames": hostnames, "rules": [{"matches": [route_match]}],
    });
    Arc::new(Compiled::new(from_value(route).unwrap(), |_| name).unwrap())
}

/// The name of the route that a request matches. `line` is the method, the host and the path with
/// its query, followed by any values of the header `version`, as in `GET a.test /?q=x 2`.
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
        route_in_a("root", &[], json!({})),
        route_in_a("same, later name", &[], json!({})),
        route_in_a("prefix", &[], json!({"path": {"prefix": "/a"}})),
        route_in_a("longer", &[], json!({"path": {"prefix": "/a/b"}})),
        route_in_a("exact", &[], json!({"path": {"exact": "/a/b"}})),
        route_in_a("regex", &[], json!({"path": {"regex": "/a/b/[0-9]+"}})),
        route_in_a("method", &[], json!({"method": "PUT"})),
        route_in_a("header", &[], json!({"headers": version})),
        route_in_a(
            "query",
            &[],
            json!({"query": [{"name": "q", "value": "x y"}]}),
        ),
        route_in_a("wildcard", &["*.b.test"], json!({})),
        route_in_a("host", &["a.b.test"], json!({"path": {"prefix": "/own"}})),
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
        assert!(table.buckets.is_empty() && table.candidates_per_host.is_empty());
        assert_eq!(find(&before, "GET a.test /"), Ok(Some("root")));
        routes.reverse();
    }
}

#[test]
fn a_request_over_the_regex_budget_fails_instead_of_matching_a_less_specific_route() {
    let mut table = Table::default();
    table.insert(&route_in_a("open", &[], json!({})));
    table.insert(&route_in_a(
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
        table.insert(&route_in_a("own", &[], json!({"path": {kind: path}})));
        assert_eq!(
            find(&table, &format!("GET a.test {sent}")),
            Ok(Some("own")),
            "{path}"
        );
    }
}

/// A route with eight matches of the same regular expression. It is older than the routes that
/// `route_in_a` builds, and so takes precedence. Without `backends`, its rule is a guard.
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
        table.insert(&route_in_a("own", &[], json!({"path": {"regex": "/x+"}})));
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
        table.insert(&route_in_a("own", &[], json!({})));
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

/// A table with only the route `closed`, which guards `/admin/`.
fn table_with_closed_route(namespace: &str) -> Table<&'static str> {
    // Lookahead is unsupported, so the guard matches by the expression's literal prefix instead.
    let no_backends = json!([]);
    let rejected = regex_route(namespace, "(?i)^/Admin/(?!public)", no_backends);
    let closed = Compiled::new(rejected.closed().unwrap(), |_| "closed").unwrap();
    let mut table = Table::default();
    table.insert(&Arc::new(closed));
    table
}

#[test]
fn a_closed_route_alone_matches_no_request() {
    for namespace in ["a", "b"] {
        let table = table_with_closed_route(namespace);
        assert_eq!(find(&table, "GET a.test /admin/a"), Ok(None));
    }
}

#[test]
fn a_closed_route_hides_its_paths_only_from_the_routes_of_its_namespace() {
    for (closed_namespace, expected) in [("a", "closed"), ("b", "open")] {
        let mut table = table_with_closed_route(closed_namespace);
        table.insert(&route_in_a("open", &[], json!({})));
        assert_eq!(find(&table, "GET a.test /admin/a"), Ok(Some(expected)));
        assert_eq!(find(&table, "GET a.test /shop"), Ok(Some("open")));
    }
}

#[test]
fn a_route_without_guards_has_no_closed_form() {
    let service = json!([{"weight": 1, "service": 0}]);
    let invalid_expression = "(";
    assert_eq!(regex_route("a", invalid_expression, service).closed(), None);
}
