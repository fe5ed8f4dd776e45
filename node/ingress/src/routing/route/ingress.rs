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
/// might interpret that path. A *guard* is an annotation that restricts access, such as
/// authentication. The request is refused if one of the `interpretations` matches a guarded rule of
/// a different Ingress.
pub(crate) fn find<'a>(
    routes: &'a Routes,
    request: &Variables<'_>,
    path: &str,
    interpretations: &[String],
) -> Result<Matched<'a>, ErrorPage> {
    let rule = routes.table.find(request.host, path).ok_or(NOT_FOUND)?;
    let (owner, options) = (&*rule.backend.ingress, &*rule.backend.options);
    let mut others = interpretations
        .iter()
        .filter_map(|path| routes.table.find(request.host, path));
    let evades_guard = others.any(|other| {
        let guards = &other.backend.options;
        let is_guarded =
            other.refusal.is_some() || !guards.admits(request.client) || guards.checks_requests();
        is_guarded && *other.backend.ingress != *owner
    });
    // `claims_https` is true if a load balancer in front says that it has terminated TLS.
    let wants_https = || {
        options.force_ssl_redirect && !headers::claims_https(request.head)
            || options.ssl_redirect && routes.table.has_secret(&owner.namespace, request.host)
    };
    let mut route = Route {
        owner,
        path: rule.path(),
        options,
        requires_https: !request.is_tls && wants_https() && !path.starts_with(acme::PATH),
        refusal: rule
            .refusal
            .map(refused)
            .or(evades_guard.then_some(FORBIDDEN)),
        cors: options
            .cors
            .as_deref()
            .map(|cors| (cors, StatusCode::NO_CONTENT)),
        timeout: options.timeout,
        deadline: None,
        changes: Vec::new(),
    };
    // An nginx snippet in an annotation may rewrite the path to that of another rule, whose backend
    // settings then apply.
    let rewritten = rule
        .is_annotated()
        .then(|| rule.destination(request))
        .filter(|other| !std::ptr::eq(*other, rule.backend));
    let options = rewritten.map_or(options, |other| &other.options);
    if let Some(host) = &options.backend_host {
        route
            .changes
            .extend(Change::header(header::HOST, host.as_str()));
    }
    if rule.is_annotated()
        && let Err(answer) = apply_annotations(&rule, request, &mut route.changes)
    {
        return Ok((route, Err(answer)));
    }
    let backend = rewritten.unwrap_or_else(|| choose_backend(routes, &rule, request));
    let destination = routes.target(backend).map(|target| Destination {
        upstream: &target.upstream,
        counter: &target.counter,
        tls: options.backend_tls.then(BackendTls::unverified),
        is_grpc: options.is_grpc,
        // Cookie affinity is one of the optional `features`. Without them, no key is needed.
        affinity_key: options.features.as_ref().map_or(0, |_| backend.key()),
    });
    Ok((route, destination.ok_or_else(|| NOT_FOUND.into())))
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
        let is_for_canary = || {
            canary.options.canary().is_some_and(|canary_rule| {
                canary_rule.takes(request, caravel_host::random::value())
            })
        };
        if !has_cookie_for(main) && (has_cookie_for(canary) || is_for_canary()) {
            return canary;
        }
    }
    rule.fallback()
        .filter(|fallback| !has_pods(main) && has_pods(fallback))
        .unwrap_or(main)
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
