//! Tests snippets (nginx configuration in an annotation), and the other annotations that respond to
//! requests or change headers. The URL `a/x` is the path `/x` on the host `a`.
//!
//! The helper `ingress` builds an Ingress from its `namespace/name`, its annotations, and rules
//! that each route a URL to a Service.

use caravel_gateway::path::normal;
use http::{HeaderMap, StatusCode};

use super::annotation_tests::{GUARD, ingress, problems};
use super::*;
use crate::options::rewrite::Rewritten;
use crate::options::template::Variables;

/// Describes how the proxy handles a request from the client 192.0.2.1:
///
/// - a forwarded request as the Service's name, followed by the forwarded path and query;
/// - the proxy's own response as its status and any `Location`, or as its body if it is a success;
/// - a refused request as the name of the `Refusal`.
///
/// The refusal `Closed` means that an access restriction applies, or that the Ingress has a
/// restriction that the proxy cannot enforce. `TooCostly` means that a limit on work or size was
/// exceeded, and `LineBreak` that the path contains a line break.
pub(super) fn outcome(table: &Table, url: &str) -> String {
    let (host, target) = url.split_at(url.find('/').unwrap());
    let head = http::Request::get(target)
        .header("x-a", "1")
        .header("x-a", "bot");
    let head = head.body(()).unwrap().into_parts().0;
    let request = Variables {
        host,
        authority: host,
        ..Variables::of(&head)
    };
    let Some(route) = table.find(host, &normal(head.uri.path())) else {
        return "no rule".into();
    };
    if route.refusal.is_some() || !route.backend.options.admits(request.client) {
        return "Closed".into();
    }
    if !route.is_annotated() {
        return format!("{} {target}", route.backend.service);
    }
    let service = &route.destination(&request).service;
    match (route.answer(&request), route.rewrite(&request)) {
        (Err(refusal), _) => format!("{refusal:?}"),
        (Ok(Some(response)), _) => match response.headers().get("location") {
            Some(url) => format!("{} {}", response.status().as_str(), url.to_str().unwrap()),
            None if response.status().is_success() => response.into_body(),
            None => response.status().as_str().into(),
        },
        (_, Ok(Some(Rewritten::Target(target, _)))) => format!("{service} {target}"),
        _ => format!("{service} {target}"),
    }
}

#[test]
fn snippets_respond_and_rewrite_as_in_nginx() {
    const HIDDEN: &str = "location ~* \"^/(?:config|lib)/\" { deny all; } # a comment; {\n location ^~ /lib/a { return 200 'a\\n'; }";
    // Each case is a snippet, the request's path and query, and the result of `outcome`.
    #[rustfmt::skip] // a table
    let cases = [
        // No spelling of a path bypasses a `location`.
        (HIDDEN, "/configure", "web /configure"), (HIDDEN, "//%43onfig%2fa", "403"), (HIDDEN, "/config;a/b", "403"),
        (HIDDEN, "/lib%5Cb", "403"), (HIDDEN, "/lib/a", "a\n"), (HIDDEN, "/a%0a", "LineBreak"),
        // The client is allowed, but the `location` has no backend.
        ("location /a { allow 192.0.2.0/24; deny all; }", "/ab", "404"),
        ("location =/a { internal; }", "/a/", "web /a/"),
        // The first matching `allow` or `deny` decides.
        ("allow 192.0.2.1; deny all;", "/", "web /"),
        ("allow 10.0.0.0/8; deny all;", "/", "403"),
        // The rewritten path `/b` is outside the `location`, so the outer `deny` applies.
        ("deny all; location /a { allow all; rewrite ^ /b last; }", "/a", "403"),
        ("location = /dav { return 301 $scheme://${host}/a; }", "/dav", "301 https://a/a"),
        // The status 444, on which nginx closes the connection, becomes 403.
        ("if ($request_uri ~ ^/admin) { return 444; }", "//%61dmin", "403"),
        ("if ( $uri ~ '^/old/(.*)' ) { return 308 /$1; }", "/old/a%0d", "308 https://a/a%0D"),
        // `outcome` sends the header `x-a` twice, and the second value is `bot`.
        ("if ($http_x_a ~ bot) { set $b 1; } if ($b) { return 410; }", "/", "410"),
        ("if ($arg_a != \"\") { return 410; }", "/", "web /"),
        ("if ($arg_a) { return 410; }", "/?A=1", "410"),
        // A rewrite must not evade the rate limit of another Ingress.
        ("rewrite ^/x /limited;", "/x", "Closed"),
        ("rewrite ^(/a)$ $1/ permanent;", "/a?q", "301 https://a/a/?q"),
        ("rewrite ^/a /b?c last; rewrite ^/a /d;", "/a?q", "web /b?c&q"),
        ("rewrite ^/v2/([^\\/]*) /other/$1;", "/v2/a", "other /other/a"),
        // A rewrite must not evade an access restriction.
        ("rewrite ^/x/(.*) /$1;", "/x/private", "Closed"),
        ("rewrite ^/x/(.*) /$1; location /b { deny all; }", "/x/b", "403"),
        ("gzip on; server_tokens off; add_header A $upstream_addr;", "/", "web /"),
    ];
    for (snippet, path, expected) in cases {
        for name in ["server", "configuration"] {
            let table = Table::build(&[
                ingress(
                    "n/1",
                    &[&format!("{name}-snippet={snippet}")],
                    &[("a/", "web")],
                ),
                ingress("n/2", &[], &[("a/other", "other")]),
                ingress("n/4", &["limit-rps=1"], &[("a/limited", "limited")]),
                // `GUARD` restricts access to a range that the client is not in.
                ingress("n/3", &[GUARD], &[("a/private", "private")]),
            ]);
            assert!(!problems(&table, "n/1").contains("Closed"), "{snippet}");
            assert_eq!(
                outcome(&table, &format!("a{path}")),
                expected,
                "{name}: {snippet} {path}"
            );
        }
    }
}

#[test]
fn an_unsupported_or_oversized_snippet_refuses_requests() {
    // A short snippet whose variables expand to far more text.
    let growing = format!(
        "set $a {}; {}",
        "a".repeat(4000),
        "set $b $a$a$a$a;".repeat(100)
    );
    #[rustfmt::skip] // a table
    let cases = [
        // Each case is a snippet, the outcome, and a part of the reported problem.
        ("location /a { proxy_pass http://b; }", "Closed", "\"proxy_pass http://b\" is not supported"),
        ("access_by_lua_block { }", "Closed", "not supported"), ("proxy_ssl_verify on;", "Closed", "not supported"),
        ("set $proxy_upstream_name b;", "Closed", "not supported"), ("set $a $uri;", "Closed", "not supported"),
        ("more_clear_input_headers X-*;", "Closed", "not supported"), ("if ($ssl_client_verify) {}", "Closed", "variable"),
        ("proxy_set_header Content-Length 0;", "Closed", "sets itself"), ("return 101;", "Closed", "status"),
        ("deny all", "Closed", "syntax"), ("} location / {", "Closed", "syntax"), ("return 200 'a;", "Closed", "syntax"),
        (&"if ($1) {".repeat(1000), "Closed", "too deeply"), (&"rewrite a b;".repeat(33), "Closed", "limit of 32"),
        (&"deny all;".repeat(2000), "Closed", "16 KiB"), (&"add_header A b;".repeat(129), "TooCostly", ""),
        ("rewrite ^ /a break; location = / { deny all; }", "403", ""),
        // The snippet expands to too much text, rewrites forever, or ends that loop with `break`.
        (&growing, "TooCostly", ""), ("rewrite (.*) /a$1;", "500", ""), ("rewrite (.*) /a$1 break;", "web /a/", ""),
    ];
    for (snippet, expected, why) in cases {
        let table = Table::build(&[ingress(
            "n/1",
            &[&format!("configuration-snippet={snippet}")],
            &[("a/", "web")],
        )]);
        assert_eq!(outcome(&table, "a/"), expected, "{snippet:.60}");
        assert!(problems(&table, "n/1").contains(why), "{snippet:.60}");
    }
}

fn headers(lines: &str) -> HeaderMap {
    let pairs = lines.split('|').filter_map(|line| line.split_once(": "));
    pairs
        .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
        .collect()
}

#[test]
fn headers_are_edited() {
    /// In place of a status, this selects the headers of the request.
    const REQUEST: u16 = 0;
    #[rustfmt::skip] // a table
    let cases = [
        // Each case has a snippet (which ends in `;`) or annotations, a status, and the headers
        // before and after the edits. `|` separates annotations and headers.
        ("more_set_headers 'A: $req_id' \"B: c;\nd\"; more_clear_headers C;", 500, "a: 1|c: 1", "a: id|b: c; d"),
        ("add_header A 2; add_header B 2; proxy_hide_header B;", 200, "a: 1|b: 1", "a: 1|a: 2|b: 2"),
        ("add_header A 1; add_header B 1 always; add_header Content-Length 1 always;", 404, "", "b: 1"),
        // As in nginx, a block with its own `add_header` inherits no outer one.
        ("if ($host) { add_header A inner; } add_header B outer;", 200, "", "a: inner"),
        // An empty value removes the header, also in its spelling with underscores.
        ("proxy_set_header X-User ''; proxy_set_header Connection upgrade;", REQUEST, "x-user: a|x_user: a", ""),
        // An invalid `Host` is ignored. `Variables::of` gives the server as `a.test:8443`.
        ("proxy_set_header Host 'a b'; proxy_set_header A $server_port;", REQUEST, "host: a", "host: a|a: 8443"),
        ("upstream-vhost=$service_name.$namespace:$service_port", REQUEST, "host: a", "host: web.n:80"),
        ("proxy-redirect-from=http://b/|proxy-redirect-to=https://$host/", 302, "location: http://b/c|refresh: 1; url=http://b/", "location: https://a.test/c|refresh: 1; url=https://a.test/"),
        // The Ingress's own redirect (`temporal-redirect`) is not rewritten.
        ("proxy-redirect-from=/|proxy-redirect-to=/a/|temporal-redirect=/a/", 302, "location: /a/", "location: /a/"),
        ("proxy-cookie-path=/ /app/|proxy-cookie-domain=b $host", 200, "set-cookie: path=/; Path=/c; Domain=.B", "set-cookie: path=/; Path=/app/c; Domain=a.test"),
    ];
    let head = http::Request::get("/")
        .header("x-request-id", "id")
        .body(())
        .unwrap()
        .into_parts()
        .0;
    for (given, status, before, after) in cases {
        let snippet = format!("configuration-snippet={given}");
        let is_snippet = given.ends_with(';');
        let annotations = if is_snippet { &snippet } else { given };
        let table = Table::build(&[ingress(
            "n/1",
            &Vec::from_iter(annotations.split('|')),
            &[("a/", "web")],
        )]);
        let edits = table
            .find("a", "/")
            .unwrap()
            .edits(&Variables::of(&head))
            .unwrap();
        let mut found = headers(before);
        if status == REQUEST {
            edits.request(&mut found);
        } else {
            edits.response(StatusCode::from_u16(status).unwrap(), &mut found);
        }
        assert_eq!(found, headers(after), "{given}");
    }
}

#[test]
fn hsts_is_sent_only_over_tls() {
    let mut site = ingress("n/1", &[], &[("a/", "web")]);
    site.metadata.annotations =
        Some([("ingress.caravel.io/hsts".into(), "max-age=5".into())].into());
    let table = Table::build([&site]);
    let route = table.find("a", "/").filter(Route::is_annotated).unwrap();
    let head = http::Request::new(()).into_parts().0;
    for (is_tls, expected) in [(true, "strict-transport-security: max-age=5"), (false, "")] {
        let mut found = HeaderMap::new();
        route
            .edits(&Variables {
                is_tls,
                ..Variables::of(&head)
            })
            .unwrap()
            .response(StatusCode::NOT_FOUND, &mut found);
        assert_eq!(found, headers(expected));
    }
}
