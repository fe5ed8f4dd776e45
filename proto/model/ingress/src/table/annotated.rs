//! Applies ingress-nginx's annotations to a request that has matched a `Route`, which is one rule
//! of an Ingress. The annotations can yield a response from the proxy itself, a new path, and
//! header edits.
//!
//! The annotations run in nginx's order: the host's `server-snippet`s, the rule's
//! `configuration-snippet`, `app-root` and redirects, and then `rewrite-target`. A *snippet* is
//! nginx configuration in an annotation.
//!
//! The proxy calls `answer`, `rewrite`, `destination` and `edits` separately. No state is kept
//! between these calls, so each runs the snippets again, and uses its own part of the `Outcome`.

use std::hash::{BuildHasher as _, RandomState};

use caravel_gateway::path::{decoded, normal, other_readings};
use caravel_gateway::pattern::CpuBudget;
use http::{HeaderName, HeaderValue, Response, StatusCode, header};

use super::route::Route;
use crate::options::edits::{Edit, Edits};
use crate::options::path_pattern::Refusal;
use crate::options::rewrite::{Rewritten, escaped_in_path};
use crate::options::snippet::{Flow, RuleVariables, Run, Snippet};
use crate::options::template::Variables;
use crate::rules::{Backend, Kind, NO_SERVICE, Port};

/// The limit on internal redirects, as in nginx.
const MAX_REROUTES: usize = 10;
/// The part of a request's `CpuBudget` that routing one rewritten path uses up. It is high, so that
/// a request gets only a few such lookups.
const LOOKUP_COST: usize = 80_000;
const MAX_REQUEST_ID_BYTES: usize = 256;
static REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// The result of running the snippets.
struct Outcome<'a> {
    /// How the snippets ended, for example with a response.
    flow: Flow,
    /// The rule that serves the request after any rewrite.
    route: Route<'a>,
    /// The new request target (path and query), if a snippet has rewritten it.
    new_target: Option<String>,
    edits: Edits,
    content_type: Option<HeaderValue>,
}

/// For all these methods, the request's path must be [free of dot
/// segments](caravel_gateway::path::resolved).
impl<'a> Route<'a> {
    /// Whether any annotation applies. If not, the other methods here have nothing to do.
    pub fn is_annotated(&self) -> bool {
        let options = &self.backend.options;
        options.features.is_some()
            || options.hsts.is_some()
            || self.has_server_snippets
            || !self.has_service()
    }

    /// Whether there is a Service to forward to. If not, the proxy answers every request itself.
    fn has_service(&self) -> bool {
        self.backend.index != NO_SERVICE
    }

    /// The proxy's own response, if any. The request must then not reach a backend.
    ///
    /// # Errors
    /// Matching takes too long, an expanded text is too large, or a snippet rewrites the request to
    /// a path whose rule restricts access differently.
    pub fn answer(&self, request: &Variables<'_>) -> Result<Option<Response<String>>, Refusal> {
        if self.has_snippets() {
            let mut cpu_budget = CpuBudget::default();
            for target in interpretations(request) {
                let outcome = self.evaluate(request, &target, &mut cpu_budget)?;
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
        if let Some((status, url)) = self.redirect(request)? {
            return response(status, url, None).map(Some);
        }
        if !self.has_service() {
            return response(StatusCode::NOT_FOUND, String::new(), None).map(Some);
        }
        Ok(None)
    }

    /// The status and the URL, if an annotation other than a snippet redirects the request.
    pub(super) fn redirect(
        &self,
        request: &Variables<'_>,
    ) -> Result<Option<(StatusCode, String)>, Refusal> {
        let scheme = request.scheme();
        // The request's host is only another name for the host `alias.of`, so redirect to that one.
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
        let is_root_path = *path == *b"/";
        if is_root_path && let Some(root) = &features.app_root {
            return Ok(Some((
                StatusCode::FOUND,
                format!("{scheme}://{}{root}", request.authority),
            )));
        }
        if let Some(redirect) = &features.redirect {
            let captures = escaped_in_path(&self.capture_groups(&path)?);
            let url = redirect.url.expand(request, &captures);
            return Ok(Some((redirect.status, url.ok_or(Refusal::TooCostly)?)));
        }
        // A rule without a Service would answer 404. But if its `rewrite-target` is a URL, the
        // request is redirected there instead.
        if !self.has_service()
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
        let outcome = self.evaluate(request, request.target(), &mut CpuBudget::default())?;
        // nginx's `break` stops all rewriting, including `rewrite-target`.
        if !matches!(outcome.flow, Flow::Break) {
            let target = outcome.new_target.as_deref().unwrap_or(request.target());
            if let Some(rewritten) = outcome.route.rewrite_target(request, target)? {
                return Ok(Some(rewritten));
            }
        }
        let forwarded_prefix = None;
        Ok(outcome
            .new_target
            .map(|target| Rewritten::Target(target, forwarded_prefix)))
    }

    /// The rule's backend. If a snippet rewrites the request, this is the backend of the new path.
    pub fn destination(&self, request: &Variables<'_>) -> &'a Backend {
        if !self.has_snippets() {
            return self.backend;
        }
        match self.evaluate(request, request.target(), &mut CpuBudget::default()) {
            Ok(outcome) => outcome.route.backend,
            // `answer` reports this error.
            Err(_) => self.backend,
        }
    }

    /// The header edits for the request and its response.
    ///
    /// # Errors
    /// As [`Route::answer`].
    pub fn edits(&self, request: &Variables<'_>) -> Result<Edits, Refusal> {
        let options = &self.backend.options;
        let mut edits = Edits::default();
        if self.has_snippets() || !options.headers().is_empty() {
            let outcome = self.evaluate(request, request.target(), &mut CpuBudget::default())?;
            edits = outcome.edits;
            if matches!(outcome.flow, Flow::Respond(..)) || self.redirect(request)?.is_some() {
                edits.keep_for_own_response();
            }
        }
        if request.is_tls
            && let Some(policy) = &options.hsts
        {
            edits.prepend(Edit::Set(header::STRICT_TRANSPORT_SECURITY, policy.clone()));
        }
        Ok(edits)
    }

    /// The backend from the annotation `default-backend`, which is used when the rule's Service has
    /// no endpoints.
    pub fn fallback(&self) -> Option<&'a Backend> {
        // That backend is stored last. The annotation names no port, so it has `Port::First`.
        self.ingress
            .backends
            .last()
            .filter(|backend| backend.port == Port::First)
    }

    /// The capture groups of the rule's regular expression in `path`. A literal rule has none.
    fn capture_groups<'p>(&self, path: &'p [u8]) -> Result<Vec<&'p [u8]>, Refusal> {
        match &self.item.kind {
            Kind::Pattern(pattern, _) => Ok(pattern
                .captures(path, &mut CpuBudget::default())?
                .unwrap_or_default()),
            _ => Ok(Vec::new()),
        }
    }

    /// Applies the annotation `rewrite-target` to `target`, a path with its query.
    fn rewrite_target(
        &self,
        request: &Variables<'_>,
        target: &str,
    ) -> Result<Option<Rewritten>, Refusal> {
        let features = self.backend.options.features.as_ref();
        let Some(annotation) = features.and_then(|enabled| enabled.rewrite.as_ref()) else {
            return Ok(None);
        };
        let applies = match &self.item.kind {
            // A path is not rewritten if `rewrite-target` equals it.
            Kind::Pattern(pattern, _) => annotation.text != pattern.text,
            // A catch-all gets the requests that no other rule of the host matches.
            Kind::CatchAll { .. } => true,
            _ => false,
        };
        if !applies {
            return Ok(None);
        }
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let decoded_path = decoded(path);
        let captures = self.capture_groups(&decoded_path)?;
        match annotation.apply(request, &captures, query, &[]) {
            Some(rewritten) => Ok(Some(rewritten)),
            None => Err(Refusal::TooCostly),
        }
    }

    fn has_snippets(&self) -> bool {
        self.has_server_snippets || self.rule_snippet().is_some()
    }

    /// The rule's `configuration-snippet`.
    fn rule_snippet(&self) -> Option<&'a Snippet> {
        if matches!(self.item.kind, Kind::Alias(_)) {
            return None;
        }
        self.backend.options.features.as_ref()?.snippet.as_deref()
    }

    /// Runs the snippets and the header annotations for `target`.
    fn evaluate(
        &self,
        request: &Variables<'_>,
        target: &str,
        cpu_budget: &mut CpuBudget,
    ) -> Result<Outcome<'a>, Refusal> {
        let mut server_snippets = Vec::new();
        if self.has_server_snippets {
            let namespace = &self.backend.ingress.namespace;
            for host in self.hosts() {
                server_snippets.extend(self.table.server_snippets(namespace, host)?);
            }
        }
        let uses_id = server_snippets
            .iter()
            .copied()
            .chain(self.rule_snippet())
            .any(|snippet| snippet.uses_request_id);
        let id = uses_id.then(|| request_id(request));
        let mut run = Run::new(
            request,
            target,
            self.rule_variables(request.host, id.clone().unwrap_or_default()),
            cpu_budget,
        );
        let (mut flow, route) = self.run_snippets(&server_snippets, request.host, &mut run)?;
        // As in nginx, a `deny` takes effect only if no snippet has responded.
        if run.is_denied && !matches!(flow, Flow::Respond(..)) {
            flow = Flow::Respond(StatusCode::FORBIDDEN, String::new());
        }
        run.append_headers(route.backend.options.headers())?;
        // The backend gets the request ID that the snippets have used.
        if let Some(id) = id
            && let Ok(value) = HeaderValue::try_from(id)
        {
            run.edits.prepend(Edit::Request(REQUEST_ID.clone(), value));
        }
        Ok(Outcome {
            flow,
            route,
            new_target: run.rewritten_target,
            edits: run.edits,
            content_type: run.content_type,
        })
    }

    /// Runs the host's snippets, and then the rule's snippet. After each rewrite, the new path is
    /// routed again, and the snippet of its rule runs. Returns how the snippets ended, and the last
    /// rule. For a request for `/old/a`, the loop takes two rounds:
    ///
    /// ```text
    /// round 1: the snippet of the rule /old rewrites the target to /new/a
    /// round 2: /new/a is routed to the rule /new, whose snippet leaves the target as it is
    /// ```
    fn run_snippets(
        &self,
        server_snippets: &[&Snippet],
        host: &str,
        run: &mut Run<'_>,
    ) -> Result<(Flow, Self), Refusal> {
        let mut is_denied_by_host = false;
        for snippet in server_snippets {
            let flow = run.run_server_snippet(snippet, self.path())?;
            if matches!(flow, Flow::Respond(..)) {
                return Ok((flow, *self));
            }
            is_denied_by_host |= run.is_denied;
        }
        let host_edits = run.edits.clone();
        for _ in 0..MAX_REROUTES {
            // `run.rewritten_target` is `None` until a snippet rewrites the request.
            let target_before = run.rewritten_target.clone();
            let route = if target_before.is_some() {
                self.reroute(host, run)?
            } else {
                *self
            };
            // Forget a `deny` of the previous rule, but keep one of the host.
            run.is_denied = is_denied_by_host;
            let flow = match route.rule_snippet() {
                Some(snippet) => run.run_rule_snippet(snippet)?,
                None => Flow::Continue,
            };
            // This rule is the last one if its snippet has kept the target, or has stopped the run.
            if run.rewritten_target == target_before
                || matches!(flow, Flow::Break | Flow::Respond(..))
            {
                return Ok((flow, route));
            }
            // The path was rewritten. Drop the header edits of the previous rule, and run the
            // `location` blocks of the host's snippets for the new path.
            run.edits.clone_from(&host_edits);
            // No rule has matched the new path yet.
            let rule_path = "";
            for snippet in server_snippets {
                if let Some(location_flow) = run.run_location(snippet, rule_path)?
                    && matches!(location_flow, Flow::Respond(..))
                {
                    return Ok((location_flow, route));
                }
            }
        }
        // The rewrites form a loop, or too long a chain.
        Ok((
            Flow::Respond(StatusCode::INTERNAL_SERVER_ERROR, String::new()),
            *self,
        ))
    }

    /// Routes a rewritten path. Returns `Refusal::Closed` if the path has no rule, or if its rule
    /// has no Service or fails [`Self::is_compatible_with`].
    fn reroute(&self, host: &str, run: &mut Run<'_>) -> Result<Self, Refusal> {
        let (new_path, _query) = run.url();
        let path = normal(new_path).into_owned();
        // A backend might interpret the path differently, so check those interpretations too.
        let other_paths = other_readings(&path);
        run.spend(LOOKUP_COST * (1 + other_paths.len()))?;
        let are_others_compatible = other_paths
            .iter()
            .filter_map(|other_path| self.table.find(host, other_path))
            .all(|other| self.is_compatible_with(&other));
        let Some(route) = self.table.find(host, &path) else {
            return Err(Refusal::Closed);
        };
        if are_others_compatible && self.is_compatible_with(&route) && route.has_service() {
            Ok(route)
        } else {
            Err(Refusal::Closed)
        }
    }

    /// Whether a request that matched this rule may be rewritten to the rule `other`. The proxy
    /// enforces only this rule's protocol, limits and access restrictions, so `other` must not need
    /// different ones.
    fn is_compatible_with(&self, other: &Self) -> bool {
        let ours = &self.backend.options;
        let theirs = &other.backend.options;
        if other.refusal.is_some()
            || other.backend.ingress.namespace != self.backend.ingress.namespace
        {
            return false;
        }
        if theirs.backend_tls != ours.backend_tls || theirs.is_grpc != ours.is_grpc {
            return false;
        }
        // A rewrite must not bypass the rate limit or the smaller body limit of another Ingress.
        let has_rate_limit = theirs
            .features
            .as_ref()
            .is_some_and(|features| features.limits.is_some());
        let has_own_limits = has_rate_limit || theirs.max_body < ours.max_body;
        if has_own_limits && other.backend.ingress != self.backend.ingress {
            return false;
        }
        // A guard is an annotation that restricts access.
        !theirs.is_guarded() || theirs.has_same_guards(ours)
    }

    /// The values of the built-in variables of snippets, such as `$namespace`, in the order of
    /// `RULE_VARIABLES`. `id` is the request ID, for both `$req_id` and `$request_id`.
    fn rule_variables(&self, host: &str, id: String) -> RuleVariables {
        let is_exact = !self.matched_host.is_empty() && !self.matched_host.starts_with('*');
        let server_name = if is_exact { self.matched_host } else { host };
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
    let sent_path = request.head.uri.path();
    // The query includes its `?`.
    let query = request.target().get(sent_path.len()..).unwrap_or_default();
    let normal_path = normal(sent_path);
    let mut paths = vec![sent_path.to_owned(), normal_path.to_string()];
    paths.dedup();
    paths
        .into_iter()
        .chain(other_readings(&normal_path))
        .map(|path| path + query)
        .collect()
}

/// The client's request ID, or a new one that is unique but not secret.
fn request_id(request: &Variables<'_>) -> String {
    let random = || RandomState::new().hash_one(0);
    let given = request
        .header(&REQUEST_ID)
        .filter(|id| (1..=MAX_REQUEST_ID_BYTES).contains(&id.len()));
    match given {
        Some(id) => String::from(id),
        None => format!("{:016x}{:016x}", random(), random()),
    }
}

/// Builds the proxy's own response. `text` is the URL of a redirect, or else the body.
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
