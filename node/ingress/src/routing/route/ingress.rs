//! Builds the `Route` for a rule of an Ingress, including the effects of its annotations.

use caravel_ingress_rules::{self as rules, Backend, Refusal, Rewritten, Variables, acme};
use http::{HeaderName, StatusCode, header};

use super::{Change, Matched, Route};
use crate::pool::backend_tls::BackendTls;
use crate::proxy::page::{self, ErrorPage, FORBIDDEN, LocalResponse, NOT_FOUND};
use crate::proxy::{body, headers};
use crate::routing::destination::Destination;
use crate::routing::routes::Routes;

/// Matches a request. Returns its route, with either a backend or a response from the proxy itself.
///
/// `path` is the request's normalized path, and `interpretations` are other ways in which a backend
/// might interpret that path, such as with `%2F` decoded to a slash.
pub(crate) fn find<'a>(
    routes: &'a Routes,
    request: &Variables<'_>,
    path: &str,
    interpretations: &[String],
) -> Result<Matched<'a>, ErrorPage> {
    let rule = routes.table.find(request.host, path).ok_or(NOT_FOUND)?;
    let (owner, options) = (&*rule.backend.ingress, &*rule.backend.options);
    let evades_guard = may_evade_guard(routes, &rule, request, interpretations);
    // A CA fetches its challenges over HTTP. Browsers must not be asked for a password there, and a
    // CA follows the redirect.
    let may_be_challenge = path.starts_with(acme::PATH) && options.users().is_none();
    let mut route = Route {
        owner,
        path: rule.path(),
        options,
        requires_https: !request.is_tls && !may_be_challenge && wants_https(routes, &rule, request),
        refusal: match rule.refusal {
            Some(why) => Some(refused(why)),
            None if evades_guard => Some(FORBIDDEN),
            None => None,
        },
        cors: options
            .cors
            .as_deref()
            .map(|cors| (cors, StatusCode::NO_CONTENT)),
        timeout: options.timeout,
        deadline: None,
        changes: Vec::new(),
    };
    let diverted = diverted_backend(&rule, request);
    let backend_options = diverted.map_or(options, |other| &other.options);
    if let Some(host) = &backend_options.backend_host {
        route
            .changes
            .extend(Change::header(header::HOST, host.as_str()));
    }
    if rule.is_annotated() {
        let applied = apply_annotations(&rule, request, &mut route.changes);
        if let Err(local_response) = applied {
            return Ok(without_backend(route, local_response));
        }
    }
    let backend = diverted.unwrap_or_else(|| choose_backend(routes, &rule, request));
    let Some(target) = routes.target(backend) else {
        return Ok(without_backend(route, NOT_FOUND.into()));
    };
    // `affinity_key` identifies the backend in an affinity cookie. Affinity is configured in
    // `features`, so a backend without `features` needs no key.
    let may_use_affinity = backend_options.features.is_some();
    let destination = Destination {
        upstream: &target.upstream,
        counter: &target.counter,
        tls: backend_options.backend_tls.then(BackendTls::unverified),
        is_grpc: backend_options.is_grpc,
        affinity_key: if may_use_affinity { backend.key() } else { 0 },
    };
    Ok((route, Ok(destination)))
}

/// A match for which the proxy itself sends `response`.
fn without_backend(route: Route<'_>, response: LocalResponse) -> Matched<'_> {
    (route, Err(response))
}

/// Whether one of the path's `interpretations` matches a guarded rule of a different Ingress. A
/// *guard* is an annotation that restricts access, such as authentication.
///
/// For example, `/admin%2Fusers` may match an open rule for `/`, although the backend reads it as
/// `/admin/users`. Such a request would bypass a guard on `/admin`, so `find` refuses it.
fn may_evade_guard(
    routes: &Routes,
    rule: &rules::Route<'_>,
    request: &Variables<'_>,
    interpretations: &[String],
) -> bool {
    let mut other_rules = interpretations
        .iter()
        .filter_map(|path| routes.table.find(request.host, path));
    other_rules.any(|other| {
        let options = &other.backend.options;
        let is_guarded =
            other.refusal.is_some() || !options.admits(request.client) || options.checks_requests();
        is_guarded && *other.backend.ingress != *rule.backend.ingress
    })
}

/// Whether this plain HTTP request is redirected to HTTPS.
fn wants_https(routes: &Routes, rule: &rules::Route<'_>, request: &Variables<'_>) -> bool {
    let (options, namespace) = (&rule.backend.options, &rule.backend.ingress.namespace);
    if options.ssl_redirect && routes.table.has_secret(namespace, request.host) {
        return true;
    }
    let asks_for_https =
        options.force_ssl_redirect || (options.ssl_redirect && rule.is_under_tls(request.host));
    // Without a Secret, a load balancer in front may hold the certificate. It then says that it has
    // terminated TLS, and a redirect would loop.
    asks_for_https && !headers::claims_https(request.head)
}

/// Returns another rule's backend, if an nginx snippet in an annotation rewrites the path to that
/// rule's path.
fn diverted_backend<'a>(rule: &rules::Route<'a>, request: &Variables<'_>) -> Option<&'a Backend> {
    if !rule.is_annotated() {
        return None;
    }
    let backend = rule.destination(request);
    let is_rules_own = std::ptr::eq(backend, rule.backend);
    if is_rules_own { None } else { Some(backend) }
}

/// Adds the annotations' header edits and path rewrite to `changes`. The error is a response that
/// the proxy sends instead of forwarding the request.
fn apply_annotations(
    rule: &rules::Route<'_>,
    request: &Variables<'_>,
    changes: &mut Vec<Change<'_>>,
) -> Result<(), LocalResponse> {
    changes.push(Change::Edits(rule.edits(request).map_err(refused)?));
    if let Some(answer) = rule.answer(request).map_err(refused)? {
        return Err(answer.map(body::full).into());
    }
    match rule.rewrite(request).map_err(refused)? {
        None => {}
        Some(Rewritten::Redirect(url)) => return Err(page::redirect(StatusCode::FOUND, url)),
        Some(Rewritten::Target(target, prefix)) => {
            let name = HeaderName::from_static("x-forwarded-prefix");
            changes.push(Change::target(target)?);
            changes.extend(prefix.and_then(|prefix| Change::header(name, &prefix)));
        }
    }
    Ok(())
}

/// Chooses between the canary, the rule's own backend and its `default-backend` annotation. A
/// client with an affinity cookie stays with the backend that it had before.
fn choose_backend<'a>(
    routes: &'a Routes,
    rule: &rules::Route<'a>,
    request: &Variables<'_>,
) -> &'a Backend {
    let main = rule.backend;
    let has_pods = |backend| {
        routes
            .target(backend)
            .is_some_and(|target| target.upstream.read().is_available())
    };
    if let Some(canary) = routes.table.canary(rule)
        && has_pods(canary)
    {
        let affinity = main
            .options
            .features
            .as_ref()
            .and_then(|features| features.affinity.as_ref());
        let has_cookie_for = |backend: &Backend| {
            affinity.is_some_and(|cookie| cookie.is_for(request, backend.key()))
        };
        let canary_rule_selects_request = || {
            canary.options.canary().is_some_and(|canary_rule| {
                canary_rule.takes(request, caravel_host::random::value())
            })
        };
        // A cookie decides first. Without one, the canary's annotations decide.
        if !has_cookie_for(main) && (has_cookie_for(canary) || canary_rule_selects_request()) {
            return canary;
        }
    }
    // The `default-backend` is used only while the rule's own backend has no pods.
    match rule.fallback() {
        Some(fallback) if !has_pods(main) && has_pods(fallback) => fallback,
        _ => main,
    }
}

fn refused(why: Refusal) -> ErrorPage {
    match why {
        Refusal::TooCostly => {
            ErrorPage::bad_request("the path is too long for this host's regular expressions\n")
        }
        Refusal::LineBreak => ErrorPage::bad_request("the path must not contain a line break\n"),
        // The Ingress has a guard that cannot be enforced.
        Refusal::Closed => FORBIDDEN,
    }
}
