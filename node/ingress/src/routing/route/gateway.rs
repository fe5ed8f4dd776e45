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
use crate::proxy::page::{self, ErrorPage, FORBIDDEN, NOT_FOUND};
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
    /// A *guard* is a rule that sends its requests to no backend, for example to hide `/admin`. So
    /// that no spelling bypasses a guard, the request is refused if one of the `interpretations`
    /// matches a guard but `path` does not.
    pub fn find(
        &self,
        request: &Variables<'_>,
        path: &str,
        interpretations: &[String],
    ) -> Result<Matched<'a>, ErrorPage> {
        let found = self.rule(request, path)?.ok_or(NOT_FOUND)?;
        for interpretation in interpretations {
            if let Some(other) = self.rule(request, interpretation)?
                && other.rule.is_guard()
                && !found.rule.is_guard()
            {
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
            prefix: path::prefix_len(uri.path(), &path[..found.prefix]),
        };
        self.route(&found, url)
    }

    fn rule(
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

    fn route(
        &self,
        found: &Found<'a, Vec<Target>>,
        url: Url<'_>,
    ) -> Result<Matched<'a>, ErrorPage> {
        let (rule, is_grpc) = (found.rule, found.compiled.route.is_grpc);
        // The Gateway API prescribes UNAVAILABLE for gRPC requests, and gRPC clients map 503 to
        // that code.
        let failure = |text| {
            if is_grpc {
                ErrorPage::unavailable(text)
            } else {
                ErrorPage::new(StatusCode::INTERNAL_SERVER_ERROR, text)
            }
        };
        let mut route = Route {
            owner: &found.compiled.route.name,
            path: "",
            options: &DEFAULTS,
            requires_https: false,
            refusal: None,
            cors: None,
            timeout: match rule.timeout_ms {
                None if !is_grpc => IDLE_TIMEOUT,
                None | Some(0) => LONG_IDLE_TIMEOUT,
                // The rule's timeout becomes the `deadline` of the whole request. The idle timeout
                // is longer, so that the deadline expires first.
                Some(millis) => Duration::from_millis(millis) + IDLE_TIMEOUT,
            },
            deadline: rule
                .timeout_ms
                .filter(|millis| *millis > 0)
                .map(Duration::from_millis),
            changes: Vec::new(),
        };
        // Pick a backend at random, by weight.
        let backend = choose(&rule.backends, |total| {
            caravel_host::random::range(0..total)
        });
        let (changes, mut redirect) = (&mut route.changes, None);
        for filter in rule
            .filters
            .iter()
            .chain(backend.into_iter().flat_map(|backend| &backend.filters))
        {
            match filter {
                Filter::Unsupported => {
                    route.refusal = Some(failure(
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
                    changes.extend(
                        rewrite
                            .hostname
                            .as_ref()
                            .and_then(|host| Change::header(header::HOST, host)),
                    );
                }
                Filter::Mirror {
                    service,
                    share: [numerator, denominator],
                } => {
                    if caravel_host::random::range(0..*denominator.max(&1)) < *numerator {
                        changes.extend(self.destination(found, *service).map(Change::Mirror));
                    }
                }
            }
        }
        // Apply rewrites first, so that a mirror gets the rewritten request regardless of the
        // filters' order.
        changes.sort_by_key(|change| !matches!(change, Change::Target(_) | Change::SetHeader(..)));
        if let Some(redirect) = redirect {
            let status = redirect.status_code.and_then(|code| code.try_into().ok());
            return Ok((
                route,
                Err(page::redirect(
                    status.unwrap_or(StatusCode::FOUND),
                    redirect.location(url),
                )),
            ));
        }
        let destination = backend.and_then(|backend| self.destination(found, backend.service?));
        Ok((
            route,
            destination.ok_or_else(|| failure("the route has no valid backend\n").into()),
        ))
    }

    /// The namespace and the backend of the TLSRoute for `host`.
    pub fn tunnel(&self, host: &str) -> Option<(&'a str, Destination<'a>)> {
        let request = matcher::Request {
            method: "",
            path: "/",
            query: "",
            headers: &http::HeaderMap::new(),
        };
        let found = self
            .gateways
            .table
            .route((&self.frontend.uid, self.name), host, request)
            .ok()??;
        let service = choose(&found.rule.backends, |total| {
            caravel_host::random::range(0..total)
        })?
        .service?;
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
