//! Applies ingress-nginx's annotations to a request that has matched a `Route`, which is one rule
//! of an Ingress. The annotations can yield a response from the proxy itself, a new path, and
//! header edits.
//!
//! The annotations run in nginx's order: the host's `server-snippet`s, the rule's
//! `configuration-snippet`, `app-root` and redirects, and then `rewrite-target`.
//!
//! A *snippet* is nginx configuration in an annotation, and a *guard* is an annotation that
//! restricts access. A *target* is a request's path and query. `Variables` is the request, from
//! which nginx's variables get their values. A backend with the index `NO_SERVICE` has no Service,
//! so the proxy itself responds to all its requests.

use std::hash::{BuildHasher as _, RandomState};

use caravel_gateway::path::{decoded, normal, other_readings};
use caravel_gateway::pattern::CpuBudget;
use http::{HeaderName, HeaderValue, Response, StatusCode, header};

use super::route::Route;
use crate::options::edits::{Edit, Edits};
use crate::options::path_pattern::Refusal;
use crate::options::rewrite::{Rewritten, escaped_in_path};
use crate::options::snippet::{Flow, Run, Snippet, Values};
use crate::options::template::Variables;
use crate::rules::{Backend, Kind, NO_SERVICE, Port};

/// The limit on internal redirects, as in nginx.
const MAX_REROUTES: usize = 10;
/// The part of a request's CPU budget that is charged for routing a rewritten path. The work inside
/// a routing lookup does not count against that budget, so this charge is high enough to limit a
/// request to a few lookups.
const LOOKUP_COST: usize = 80_000;
const MAX_REQUEST_ID: usize = 256;
static REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// The result of running the snippets.
struct Outcome<'a> {
    /// How the snippets ended, for example with a response.
    flow: Flow,
    /// The rule that serves the request after any rewrite.
    route: Route<'a>,
    /// The rewritten target, if a snippet has rewritten it.
    target: Option<String>,
    edits: Edits,
    content_type: Option<HeaderValue>,
}

/// For all these methods, the request's path must be [free of dot
/// segments](caravel_gateway::path::resolved).
impl<'a> Route<'a> {
    /// Whether any annotation applies. If not, the following methods have nothing to do.
    pub fn is_annotated(&self) -> bool {
        let options = &self.backend.options;
        options.features.is_some()
            || options.hsts.is_some()
            || self.has_server_snippets
            || self.backend.index == NO_SERVICE
    }

    /// The proxy's own response, if any. The request must then not reach a backend.
    ///
    /// # Errors
    /// Matching takes too long, an expanded text is too large, or a snippet rewrites the request to
    /// a path whose rule has different guards.
    pub fn answer(&self, request: &Variables<'_>) -> Result<Option<Response<String>>, Refusal> {
        if self.has_snippets() {
            let mut cpu_budget = CpuBudget::default();
            for target in interpretations(request) {
                let outcome = self.run(request, &target, &mut cpu_budget)?;
                if let Flow::Respond(status, mut text) = outcome.flow {
                    // Make the URL absolute. Otherwise a browser would take a path such as
                    // `//other.test` for another host.
                    if status.is_redirection() && text.starts_with('/') {
                        text = format!("{}://{}{text}", request.scheme(), request.authority);
                    }
                    return response(status, text, outcome.content_type).map(Some);
                }
            }
        }
        let not_found =
            (self.backend.index == NO_SERVICE).then_some((StatusCode::NOT_FOUND, String::new()));
        self.redirect(request)?
            .or(not_found)
            .map(|(status, url)| response(status, url, None))
            .transpose()
    }

    /// The status and the URL, if an annotation other than a snippet redirects the request.
    pub(super) fn redirect(
        &self,
        request: &Variables<'_>,
    ) -> Result<Option<(StatusCode, String)>, Refusal> {
        let scheme = request.scheme();
        // The matched item is an alias host, which redirects to the main host `alias.of`.
        if let Kind::Alias(alias) = &self.item.kind {
            let port = request
                .port()
                .map(|port| format!(":{port}"))
                .unwrap_or_default();
            return Ok(Some((
                StatusCode::PERMANENT_REDIRECT,
                format!("{scheme}://{}{port}{}", alias.of, request.target()),
            )));
        }
        let Some(features) = &self.backend.options.features else {
            return Ok(None);
        };
        let path = decoded(request.head.uri.path());
        if let Some(root) = features.app_root.as_ref().filter(|_| *path == *b"/") {
            return Ok(Some((
                StatusCode::FOUND,
                format!("{scheme}://{}{root}", request.authority),
            )));
        }
        if let Some(redirect) = &features.redirect {
            let url = redirect
                .url
                .expand(request, &escaped_in_path(&self.groups(&path)?));
            return Ok(Some((redirect.status, url.ok_or(Refusal::TooCostly)?)));
        }
        if self.backend.index == NO_SERVICE
            && let Some(Rewritten::Redirect(url)) =
                self.rewrite_target(request, request.target())?
        {
            return Ok(Some((StatusCode::FOUND, url)));
        }
        Ok(None)
    }

    /// The result of snippets and `rewrite-target`. `None` leaves the request unchanged.
    ///
    /// # Errors
    /// As [`Route::answer`].
    pub fn rewrite(&self, request: &Variables<'_>) -> Result<Option<Rewritten>, Refusal> {
        if !self.has_snippets() {
            return self.rewrite_target(request, request.target());
        }
        let Outcome {
            flow,
            route,
            target,
            ..
        } = self.run(request, request.target(), &mut CpuBudget::default())?;
        let further = match flow {
            Flow::Break => None,
            _ => route.rewrite_target(request, target.as_deref().unwrap_or(request.target()))?,
        };
        Ok(further.or(target.map(|target| Rewritten::Target(target, None))))
    }

    /// The rule's backend. If a snippet rewrites the request, this is the backend of the new path.
    pub fn destination(&self, request: &Variables<'_>) -> &'a Backend {
        let outcome = self
            .has_snippets()
            .then(|| self.run(request, request.target(), &mut CpuBudget::default()));
        outcome
            .and_then(Result::ok)
            .map_or(self.backend, |outcome| outcome.route.backend)
    }

    /// The header edits for the request and its response.
    ///
    /// # Errors
    /// As [`Route::answer`].
    pub fn edits(&self, request: &Variables<'_>) -> Result<Edits, Refusal> {
        let options = &self.backend.options;
        let mut edits = Edits::default();
        if self.has_snippets() || !options.headers().is_empty() {
            let outcome = self.run(request, request.target(), &mut CpuBudget::default())?;
            edits = outcome.edits;
            if matches!(outcome.flow, Flow::Respond(..)) || self.redirect(request)?.is_some() {
                edits.keep_for_own_response();
            }
        }
        if let Some(policy) = options.hsts.as_ref().filter(|_| request.is_tls) {
            edits.prepend(Edit::Set(header::STRICT_TRANSPORT_SECURITY, policy.clone()));
        }
        Ok(edits)
    }

    /// The backend from the annotation `default-backend`, which is used when the rule's Service has
    /// no endpoints.
    pub fn fallback(&self) -> Option<&'a Backend> {
        // That backend is stored last, and is recognized by `Port::First`.
        self.rules
            .backends
            .last()
            .filter(|backend| backend.port == Port::First)
    }

    /// The capture groups of the rule's regular expression in `path`. A literal rule has none.
    fn groups<'p>(&self, path: &'p [u8]) -> Result<Vec<&'p [u8]>, Refusal> {
        match &self.item.kind {
            Kind::Pattern(pattern, _) => Ok(pattern
                .captures(path, &mut CpuBudget::default())?
                .unwrap_or_default()),
            _ => Ok(Vec::new()),
        }
    }

    fn rewrite_target(
        &self,
        request: &Variables<'_>,
        target: &str,
    ) -> Result<Option<Rewritten>, Refusal> {
        let features = self.backend.options.features.as_ref();
        let rewrite = match (
            features.and_then(|enabled| enabled.rewrite.as_ref()),
            &self.item.kind,
        ) {
            (Some(rewrite), Kind::Pattern(pattern, _)) if rewrite.text != pattern.text => rewrite,
            // `Unmatched` catches the requests that no other rule of the host matches.
            (Some(rewrite), Kind::Unmatched { .. }) => rewrite,
            _ => return Ok(None),
        };
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        rewrite
            .apply(request, &self.groups(&decoded(path))?, query, &[])
            .map(Some)
            .ok_or(Refusal::TooCostly)
    }

    fn has_snippets(&self) -> bool {
        self.has_server_snippets || self.snippet().is_some()
    }

    fn snippet(&self) -> Option<&'a Snippet> {
        let features = self.backend.options.features.as_ref()?;
        features
            .snippet
            .as_deref()
            .filter(|_| !matches!(self.item.kind, Kind::Alias(_)))
    }

    /// Runs the snippets and the header annotations for `target`.
    fn run(
        &self,
        request: &Variables<'_>,
        target: &str,
        cpu_budget: &mut CpuBudget,
    ) -> Result<Outcome<'a>, Refusal> {
        let mut server_snippets = Vec::new();
        for host in self.hosts().filter(|_| self.has_server_snippets) {
            server_snippets.extend(
                self.table
                    .server_snippets(&self.backend.ingress.namespace, host)?,
            );
        }
        let uses_id = server_snippets
            .iter()
            .copied()
            .chain(self.snippet())
            .any(|snippet| snippet.uses_request_id);
        let id = uses_id.then(|| request_id(request));
        let mut run = Run::new(
            request,
            target,
            self.values(request.host, id.clone().unwrap_or_default()),
            cpu_budget,
        );
        let (mut flow, route) = self.run_snippets(&server_snippets, request.host, &mut run)?;
        if run.is_denied && !matches!(flow, Flow::Respond(..)) {
            flow = Flow::Respond(StatusCode::FORBIDDEN, String::new());
        }
        run.headers(route.backend.options.headers())?;
        if let Some(Ok(id)) = id.map(HeaderValue::try_from) {
            run.edits.prepend(Edit::Request(REQUEST_ID.clone(), id));
        }
        Ok(Outcome {
            flow,
            route,
            target: run.target,
            edits: run.edits,
            content_type: run.content_type,
        })
    }

    /// Runs the host's snippets, and then the rule's snippet. After each rewrite, the new path is
    /// routed again, and the snippet of its rule runs. Returns how the snippets ended, and the last
    /// rule.
    fn run_snippets(
        &self,
        server_snippets: &[&Snippet],
        host: &str,
        run: &mut Run<'_>,
    ) -> Result<(Flow, Self), Refusal> {
        let mut is_denied = false;
        for snippet in server_snippets {
            if let response @ Flow::Respond(..) = run.server_snippet(snippet, self.path())? {
                return Ok((response, *self));
            }
            is_denied |= run.is_denied;
        }
        let inherited = run.edits.clone();
        for _ in 0..MAX_REROUTES {
            let before = run.target.clone();
            let route = if before.is_some() {
                self.reroute(host, run)?
            } else {
                *self
            };
            run.is_denied = is_denied;
            let flow = route
                .snippet()
                .map_or(Ok(Flow::Continue), |snippet| run.rule_snippet(snippet))?;
            if run.target == before || matches!(flow, Flow::Break | Flow::Respond(..)) {
                return Ok((flow, route));
            }
            // The path was rewritten. Drop the header edits of the previous rule, and run the
            // `location` blocks of the host's snippets for the new path.
            run.edits.clone_from(&inherited);
            for snippet in server_snippets {
                if let Some(response @ Flow::Respond(..)) = run.locations(snippet, "")? {
                    return Ok((response, route));
                }
            }
        }
        Ok((
            Flow::Respond(StatusCode::INTERNAL_SERVER_ERROR, String::new()),
            *self,
        ))
    }

    /// Routes a rewritten path. The caller enforces only the original rule's guards, limits and
    /// protocol, so the new rule is refused if it differs in those settings.
    fn reroute(&self, host: &str, run: &mut Run<'_>) -> Result<Self, Refusal> {
        let is_compatible = |other: &Self| {
            let options = &other.backend.options;
            let has_limits = options
                .features
                .as_ref()
                .is_some_and(|features| features.limits.is_some())
                || options.max_body < self.backend.options.max_body;
            other.refusal.is_none()
                && options.backend_tls == self.backend.options.backend_tls
                && options.is_grpc == self.backend.options.is_grpc
                && (!has_limits || other.backend.ingress == self.backend.ingress)
                && other.backend.ingress.namespace == self.backend.ingress.namespace
                && (!options.is_guarded() || options.has_guards_of(&self.backend.options))
        };
        let path = normal(run.url().0).into_owned();
        // The rules for the other ways in which a backend might interpret the path must be
        // compatible too.
        let others = other_readings(&path);
        run.spend(LOOKUP_COST * (1 + others.len()))?;
        let are_compatible = others
            .iter()
            .filter_map(|other| self.table.find(host, other))
            .all(|other| is_compatible(&other));
        let route = self.table.find(host, &path);
        route
            .filter(|route| {
                are_compatible && is_compatible(route) && route.backend.index != NO_SERVICE
            })
            .ok_or(Refusal::Closed)
    }

    /// The values of the built-in variables of snippets, such as `$namespace`, in the order of
    /// `RULE_VARIABLES`. `id` is the request ID, which two of the variables hold.
    fn values(&self, host: &str, id: String) -> Values {
        let is_exact = !self.ingress_host.is_empty() && !self.ingress_host.starts_with('*');
        let server_name = if is_exact { self.ingress_host } else { host };
        let Backend {
            ingress,
            service,
            port,
            ..
        } = self.backend;
        let port = match port {
            Port::Number(number) => number.to_string(),
            Port::Name(name) => name.clone(),
            Port::First => String::new(),
        };
        [
            ingress.namespace.clone(),
            ingress.name.clone(),
            service.clone(),
            port,
            id.clone(),
            id,
            server_name.to_owned(),
        ]
    }
}

/// The request's target, followed by the other ways in which a backend might interpret its path.
/// Snippets run for each interpretation, so that an odd spelling of the path cannot bypass them.
fn interpretations(request: &Variables<'_>) -> Vec<String> {
    let sent = request.head.uri.path();
    let query = request.target().get(sent.len()..).unwrap_or_default();
    let form = normal(sent);
    let mut paths = vec![sent.to_owned(), form.to_string()];
    paths.dedup();
    paths
        .into_iter()
        .chain(other_readings(&form))
        .map(|path| path + query)
        .collect()
}

/// The client's request ID, or a new one that is unique but not secret.
fn request_id(request: &Variables<'_>) -> String {
    let random = || RandomState::new().hash_one(0);
    let given = request
        .header(&REQUEST_ID)
        .filter(|id| (1..=MAX_REQUEST_ID).contains(&id.len()));
    given.map_or_else(
        || format!("{:016x}{:016x}", random(), random()),
        String::from,
    )
}

/// `text` is the URL of a redirect, or else the body.
fn response(
    status: StatusCode,
    text: String,
    content_type: Option<HeaderValue>,
) -> Result<Response<String>, Refusal> {
    let mut response = Response::new(String::new());
    *response.status_mut() = status;
    if status.is_redirection() {
        response.headers_mut().insert(
            header::LOCATION,
            text.try_into().map_err(|_| Refusal::LineBreak)?,
        );
    } else if status != StatusCode::NO_CONTENT {
        // nginx's default is HTML.
        let content_type = content_type.unwrap_or(HeaderValue::from_static("text/html"));
        response
            .headers_mut()
            .insert(header::CONTENT_TYPE, content_type);
        let is_bare_error = text.is_empty() && !status.is_success();
        *response.body_mut() = if is_bare_error {
            format!("{status}\n").to_lowercase()
        } else {
            text
        };
    }
    Ok(response)
}
