//! Matches a request against the HTTPRoutes, GRPCRoutes and TLSRoutes of a Gateway's listener.
//!
//! The result for an HTTP request is a `Route`: the timeouts and changes that the proxy applies to
//! the request, built from the matching rule and the chosen backend.

use std::sync::LazyLock;
use std::time::Duration;

use caravel_gateway::filters::{Filter, Url};
use caravel_gateway::table::Found;
use caravel_gateway::{matcher, path};
use caravel_ingress_rules::{Options, Variables};
use http::{StatusCode, header};

use super::{Change, Matched, Route};
use crate::proxy::page::{self, ErrorPage, FORBIDDEN, LocalResponse, NOT_FOUND};
use crate::routing::destination::Destination;
use crate::routing::gateway::{Frontend, Gateways, Target, choose};
use crate::source::certificates::LoadedCertificates;

/// The idle timeout of a rule that sets no timeout.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The idle timeout of gRPC streams, and of a rule whose timeout is zero.
const LONG_IDLE_TIMEOUT: Duration = Duration::from_secs(86_400);

static DEFAULTS: LazyLock<Options> = LazyLock::new(Options::default);

/// The listener that a request has reached.
pub(crate) struct Listener<'a> {
    pub gateways: &'a Gateways,
    /// The Gateway's port to which the listener belongs.
    pub frontend: &'a Frontend,
    pub name: &'a str,
    /// The port as the client sees it.
    pub port: u16,
    pub certificates: &'a LoadedCertificates,
}

impl<'a> Listener<'a> {
    /// Matches a request. `path` is its normalized path, and `interpretations` are other ways in
    /// which a backend might interpret that path.
    ///
    /// A *guard* is a rule that sends its requests to no backend, for example to hide `/admin`. A
    /// client could spell that path so that it misses the guard, while the backend still reads it
    /// as `/admin`. So a request is refused if one of the `interpretations` matches a guard but
    /// `path` does not.
    pub fn find(
        &self,
        request: &Variables<'_>,
        path: &str,
        interpretations: &[String],
    ) -> Result<Matched<'a>, ErrorPage> {
        let found = self.find_rule(request, path)?.ok_or(NOT_FOUND)?;
        for interpretation in interpretations {
            let other = self.find_rule(request, interpretation)?;
            let matches_guard = other.is_some_and(|other| other.rule.is_guard());
            if matches_guard && !found.rule.is_guard() {
                return Err(FORBIDDEN);
            }
        }
        let uri = &request.head.uri;
        let url = Url {
            is_tls: request.is_tls,
            host: request.host,
            port: self.port,
            path: uri.path(),
            query: uri.query(),
            // The rule matched a prefix of the normalized path. Find its length in `uri.path()`,
            // where `/a` may be spelled `//%61`.
            prefix: path::prefix_len(uri.path(), &path[..found.prefix]),
        };
        self.apply_rule(&found, url)
    }

    fn find_rule(
        &self,
        request: &Variables<'_>,
        path: &str,
    ) -> Result<Option<Found<'a, Vec<Target>>>, ErrorPage> {
        let to_match = matcher::Request {
            method: request.head.method.as_str(),
            path,
            query: request.head.uri.query().unwrap_or_default(),
            headers: &request.head.headers,
        };
        let found =
            self.gateways
                .table
                .route((&self.frontend.uid, self.name), request.host, to_match);
        found.map_err(|_| {
            ErrorPage::bad_request("the request is too long for this host's matches\n")
        })
    }

    /// Chooses a backend, and applies the filters of the rule and of that backend.
    fn apply_rule(
        &self,
        found: &Found<'a, Vec<Target>>,
        url: Url<'_>,
    ) -> Result<Matched<'a>, ErrorPage> {
        let (rule, is_grpc) = (found.rule, found.compiled.route.is_grpc);
        let mut route = unfiltered_route(found);
        let backend = choose(&rule.backends, random_below);
        let changes = &mut route.changes;
        // Of several redirects or CORS filters, the first one applies.
        let mut redirect = None;
        let backend_filters = backend.into_iter().flat_map(|backend| &backend.filters);
        for filter in rule.filters.iter().chain(backend_filters) {
            match filter {
                Filter::Unsupported => {
                    route.refusal = Some(failure(
                        is_grpc,
                        "the route is not accepted, or has a filter that is not supported\n",
                    ))
                }
                Filter::Cors(cors) => route.cors = route.cors.or(Some((cors, StatusCode::OK))),
                Filter::Redirect(settings) => redirect = redirect.or(Some(settings)),
                Filter::RequestHeaders(headers) => changes.push(Change::RequestHeaders(headers)),
                Filter::ResponseHeaders(headers) => changes.push(Change::ResponseHeaders(headers)),
                Filter::Rewrite(rewrite) => {
                    if rewrite.path.is_some() {
                        changes.push(Change::target(url.target(rewrite.path.as_ref()))?);
                    }
                    if let Some(host) = &rewrite.hostname {
                        changes.extend(Change::header(header::HOST, host));
                    }
                }
                Filter::Mirror {
                    service,
                    share: [numerator, denominator],
                } => {
                    let draw = caravel_host::random::range(0..*denominator.max(&1));
                    if draw < *numerator {
                        changes.extend(self.destination(found, *service).map(Change::Mirror));
                    }
                }
            }
        }
        // Apply rewrites first, so that a mirror gets the rewritten request regardless of the
        // filters' order.
        changes.sort_by_key(|change| match change {
            Change::Target(_) | Change::SetHeader(..) => 0,
            _ => 1,
        });
        let backend_or_response: Result<Destination<'a>, LocalResponse> = match redirect {
            Some(redirect) => {
                let status = redirect.status_code.and_then(|code| code.try_into().ok());
                Err(page::redirect(
                    status.unwrap_or(StatusCode::FOUND),
                    redirect.location(url),
                ))
            }
            None => backend
                .and_then(|backend| self.destination(found, backend.service?))
                .ok_or_else(|| failure(is_grpc, "the route has no valid backend\n").into()),
        };
        Ok((route, backend_or_response))
    }

    /// The namespace and the backend of the TLSRoute for `host`.
    pub fn tunnel(&self, host: &str) -> Option<(&'a str, Destination<'a>)> {
        // A TLS connection has no method, path or headers to match, so these are placeholders.
        let request = matcher::Request {
            method: "",
            path: "/",
            query: "",
            headers: &http::HeaderMap::new(),
        };
        let table = &self.gateways.table;
        let Ok(Some(found)) = table.route((&self.frontend.uid, self.name), host, request) else {
            return None;
        };
        let service = choose(&found.rule.backends, random_below)?.service?;
        Some((
            &found.compiled.route.name.namespace,
            self.destination(&found, service)?,
        ))
    }

    /// The destination for the Service at the index `service` among the route's Services. Returns
    /// `None` if there is no such Service, or if the Gateway's client certificate is needed but not
    /// yet loaded.
    fn destination(
        &self,
        found: &Found<'a, Vec<Target>>,
        service: usize,
    ) -> Option<Destination<'a>> {
        let target = found.compiled.targets.get(service)?;
        let tls = match target.tls.clone() {
            Some(tls) => Some(
                self.frontend
                    .add_client_certificate(tls, self.certificates)?,
            ),
            None => None,
        };
        Some(Destination {
            upstream: &target.upstream,
            counter: &target.counter,
            tls,
            is_grpc: found.compiled.route.is_grpc,
            affinity_key: 0,
        })
    }
}

/// Returns the `Route` of a rule before any filter is applied. It has a deadline only if the rule
/// sets a timeout other than zero.
fn unfiltered_route<'a>(found: &Found<'a, Vec<Target>>) -> Route<'a> {
    let is_grpc = found.compiled.route.is_grpc;
    let (idle_timeout, deadline) = match found.rule.timeout_ms {
        None if !is_grpc => (IDLE_TIMEOUT, None),
        None | Some(0) => (LONG_IDLE_TIMEOUT, None),
        // The rule's timeout is the deadline of the whole request. The idle timeout is longer, so
        // that the deadline expires first.
        Some(millis) => {
            let deadline = Duration::from_millis(millis);
            (deadline + IDLE_TIMEOUT, Some(deadline))
        }
    };
    Route {
        owner: &found.compiled.route.name,
        path: "",
        options: &DEFAULTS,
        requires_https: false,
        refusal: None,
        cors: None,
        timeout: idle_timeout,
        deadline,
        changes: Vec::new(),
    }
}

/// The response for a rule that cannot be served. The Gateway API prescribes UNAVAILABLE for gRPC
/// requests, and gRPC clients map 503 to that code.
fn failure(is_grpc: bool, text: &'static str) -> ErrorPage {
    if is_grpc {
        ErrorPage::unavailable(text)
    } else {
        ErrorPage::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    }
}

fn random_below(total: u64) -> u64 {
    caravel_host::random::range(0..total)
}
