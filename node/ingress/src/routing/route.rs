//! The route model: how to handle a request that has matched a rule (ADR 77).
//!
//! Only the two submodules distinguish Ingresses from Gateways. Each builds a [`Route`] without any
//! I/O, and the module `proxy` then serves that route.

pub(crate) mod gateway;
pub(crate) mod ingress;

use std::time::Duration;

use caravel_api::ObjectName;
use caravel_gateway::cors::Cors;
use caravel_gateway::filters::Headers;
use caravel_ingress_rules::{Edits, Features, Options};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri};

use crate::proxy::page::{ErrorPage, LocalResponse};
use crate::routing::destination::Destination;

pub(crate) struct Route<'a> {
    /// The Ingress or Gateway API route. Connections to pods count towards the limits of this
    /// object's namespace.
    pub owner: &'a ObjectName,
    /// The path of the matched Ingress rule, or the literal start of its regular expression. It is
    /// empty for a Gateway API route.
    pub path: &'a str,
    /// The IP allowlists and denylists, authentication, rate limits, affinity and body limits.
    pub options: &'a Options,
    pub requires_https: bool,
    /// The error response, if the rule is invalid or refuses this request.
    pub refusal: Option<ErrorPage>,
    /// The CORS settings, with the status of a preflight's response.
    pub cors: Option<(&'a Cors, StatusCode)>,
    /// The idle timeout. It limits the wait for the backend's response, and the time between two
    /// frames of the request's or the response's body.
    pub timeout: Duration,
    /// The time limit of the whole request.
    pub deadline: Option<Duration>,
    pub changes: Vec<Change<'a>>,
}

/// A route, and where the request goes. `Ok` is a backend. `Err` is a response that the proxy gives
/// itself, which need not be an error: it may be a redirect.
pub(crate) type Matched<'a> = (Route<'a>, Result<Destination<'a>, LocalResponse>);

/// A change to the request or response. Changes apply in order, after the proxy has added its own
/// headers.
pub(crate) enum Change<'a> {
    /// Replaces the request's path and query.
    Target(Uri),
    /// Sets a header of the request.
    SetHeader(HeaderName, HeaderValue),
    RequestHeaders(&'a Headers),
    ResponseHeaders(&'a Headers),
    /// An Ingress's header edits, for both the request and the response.
    Edits(Edits),
    /// Sends a copy of the request to another backend.
    Mirror(Destination<'a>),
}

impl Route<'_> {
    /// The optional features, such as authentication, redirects and snippets.
    pub fn features(&self) -> Option<&Features> {
        self.options.features.as_deref()
    }

    /// Returns the bytes that were allocated for this request's changes.
    pub fn size(&self) -> usize {
        let sizes = self.changes.iter().map(|change| match change {
            Change::Target(uri) => crate::limits::shares::size_of_target(uri),
            Change::SetHeader(_, value) => value.len(),
            Change::Edits(edits) => edits.size(),
            // These borrow from the configuration, which all requests share.
            Change::RequestHeaders(_) | Change::ResponseHeaders(_) | Change::Mirror(_) => 0,
        });
        sizes.sum()
    }

    pub fn change_response(&self, status: StatusCode, headers: &mut HeaderMap) {
        for change in &self.changes {
            match change {
                Change::ResponseHeaders(modifier) => modifier.apply(headers),
                Change::Edits(edits) => edits.response(status, headers),
                _ => {}
            }
        }
    }
}

impl Change<'_> {
    /// Builds a rewrite, and rejects a path with dot segments. Rewriting `/static(.*)` to
    /// `/files/$1` would otherwise turn `/static../secret` into `/files/../secret`.
    fn target(text: String) -> Result<Self, ErrorPage> {
        let has_no_dot_segments = |path: &str| {
            // `resolved` removes the segments `.` and `..`.
            caravel_gateway::path::resolved(path).is_ok_and(|resolved| resolved == path)
        };
        match http::uri::PathAndQuery::try_from(text) {
            Ok(target) if has_no_dot_segments(target.path()) => Ok(Self::Target(target.into())),
            _ => Err(ErrorPage::bad_request("the rewritten path is not valid\n")),
        }
    }

    fn header(name: HeaderName, value: &str) -> Option<Self> {
        Some(Self::SetHeader(name, value.try_into().ok()?))
    }
}
