//! Decides how a node's local, read-only API server responds to a request. That server serves the
//! offline cache while no real API server is reachable. This module does no I/O.
//!
//! The cache consists of *sections*. Each section holds the objects of one API path: either a list
//! or a single object. A `Source` names something that is cached, and its `path()` is the name of
//! its section.
//!
//! A request for an object that is in no cached section fails with 504, and not with 404. Otherwise
//! a pod would start without an optional Secret that does exist.

use std::time::Duration;

use http::{Method, StatusCode, Uri};
use k8s_openapi::api::authentication::v1::TokenRequest;

use crate::snapshot::{Json, RESOURCE_VERSION, Section, Snapshot};
use crate::source::{Source, requested_token};

const MAX_WATCH_SECONDS: u64 = 600;

/// A client of the local server. No client may read more than it could from the real API server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consumer {
    Agent,
    Dns,
    Ingress,
}

impl Consumer {
    fn may_read(self, section: &str) -> bool {
        let is_one_of = |sources: &[Source]| sources.iter().any(|source| source.path() == section);
        match self {
            Self::Agent => !is_one_of(&[Source::IngressCertificates]),
            Self::Dns => is_one_of(&[
                Source::Nodes,
                Source::dns_settings(),
                Source::Services,
                Source::EndpointSlices,
            ]),
            Self::Ingress => is_one_of(&[
                Source::Ingresses,
                Source::IngressClasses,
                Source::IngressCertificates,
                Source::Services,
                Source::EndpointSlices,
            ]),
        }
    }
}

#[derive(Debug, PartialEq)]
pub(crate) enum Reply {
    Json(String),
    /// A watch. Only EndpointSlices ever have events.
    Watch {
        of_slices: bool,
        duration: Duration,
    },
    /// A stream of JSON lines, as for NetworkPolicies: first the updates, and then the `Synced`
    /// line, which is repeated as a heartbeat.
    Feed(Vec<Json>, String),
    Failure(StatusCode, &'static str),
}

/// The status is 504 because clients retry a 503 at once, but never a 504.
const UNAVAILABLE: Reply = Reply::Failure(
    StatusCode::GATEWAY_TIMEOUT,
    "no API server is reachable, and the node's offline cache cannot serve this request",
);
const FORBIDDEN: Reply = Reply::Failure(StatusCode::FORBIDDEN, "not allowed for this client");
const NOT_FOUND: Reply = Reply::Failure(StatusCode::NOT_FOUND, "not found");

/// Returns the reply to a request. `slices` has the EndpointSlices with the pods' current state,
/// and is served instead of those in `snapshot`.
pub(crate) fn route(
    (snapshot, slices): (&Snapshot, &Section),
    consumer: Consumer,
    (method, uri, body): (&Method, &Uri, &[u8]),
) -> Reply {
    let Some(Location { section_name, key }) = locate_request(snapshot, method, uri, body) else {
        return UNAVAILABLE;
    };
    if !consumer.may_read(&section_name) {
        return FORBIDDEN;
    }
    let Some(section) = snapshot.0.get(&section_name) else {
        return UNAVAILABLE;
    };
    let of_slices = section_name == Source::EndpointSlices.path();
    let section = if of_slices { slices } else { section };
    let is_selected = |cached: &String| key.as_ref().is_none_or(|key| key == cached);
    let mut objects = section
        .iter()
        .filter(|(cached, _)| is_selected(cached))
        .map(|(_, json)| json);
    // The reply takes the form that the client expects: a feed, one object, a watch or a list.
    if section_name == Source::Policies.path() {
        let synced = caravel_pod::policy_feed::Update::Synced(u64::MAX);
        Reply::Feed(objects.cloned().collect(), line(&synced))
    } else if section_name == Source::IngressCertificates.path() {
        let synced = caravel_ingress_rules::feed::Update::Synced;
        Reply::Feed(objects.cloned().collect(), line(&synced))
    } else if !is_collection(uri.path()) {
        let object = objects.next();
        object.map_or(NOT_FOUND, |json| Reply::Json(json.text().to_owned()))
    } else if parameter(uri, "watch").is_some() {
        let seconds = parameter(uri, "timeoutSeconds").and_then(|text| text.parse().ok());
        let duration =
            Duration::from_secs(seconds.unwrap_or(MAX_WATCH_SECONDS).min(MAX_WATCH_SECONDS));
        Reply::Watch {
            of_slices,
            duration,
        }
    } else {
        let items = Vec::from_iter(objects.map(Json::text)).join(",");
        Reply::Json(format!(
            r#"{{"apiVersion":"v1","kind":"List","metadata":{{"resourceVersion":"{RESOURCE_VERSION}"}},"items":[{items}]}}"#
        ))
    }
}

fn parameter(uri: &Uri, name: &str) -> Option<String> {
    let mut parameters = form_urlencoded::parse(uri.query()?.as_bytes());
    let (_, value) = parameters.find(|(key, _)| key == name)?;
    Some(value.into_owned())
}

/// The part of the cache that a request asks for.
struct Location {
    section_name: String,
    /// The key of one object in the section, or `None` for the whole section.
    key: Option<String>,
}

impl Location {
    fn whole_section(section_name: String) -> Self {
        Self {
            section_name,
            key: None,
        }
    }
}

/// Returns `None` for a request that is neither a GET nor a TokenRequest that could be cached.
fn locate_request(
    snapshot: &Snapshot,
    method: &Method,
    uri: &Uri,
    body: &[u8],
) -> Option<Location> {
    let path = uri.path();
    if method == Method::POST {
        let request = caravel_codec::from_slice::<TokenRequest>(body).ok()?;
        return requested_token(path, &request.spec?).map(Location::whole_section);
    }
    if method != Method::GET {
        return None;
    }
    if !is_collection(path) {
        return Some(locate_object(snapshot, path));
    }
    // A list with the selector `metadata.name=NAME` is a request for that one object.
    let selector = parameter(uri, "fieldSelector").unwrap_or_default();
    Some(match selector.strip_prefix("metadata.name=") {
        Some(name) => locate_object(snapshot, &format!("{path}/{name}")),
        None => Location::whole_section(path.to_owned()),
    })
}

fn line(update: &impl serde::Serialize) -> String {
    serde_json::to_string(update).expect("a marker has no content that could fail")
}

/// Returns the section and the key of the object at `path`. If the object's whole list is cached,
/// the object is in that list's section. Otherwise the object has a section of its own, and needs
/// no key.
///
/// ```text
/// path                              section          key
/// /api/v1/nodes/n                   /api/v1/nodes    n
/// /api/v1/namespaces/a/secrets/s    the same path    none
/// ```
fn locate_object(snapshot: &Snapshot, path: &str) -> Location {
    match path.rsplit_once('/') {
        Some((list, name)) if snapshot.0.contains_key(list) => Location {
            section_name: list.into(),
            key: Some(name.into()),
        },
        _ => Location::whole_section(path.to_owned()),
    }
}

/// Whether the path names a list, such as `/api/v1/nodes` or `/api/v1/namespaces/a/secrets`.
fn is_collection(path: &str) -> bool {
    let segments = Vec::from_iter(path.split('/').skip(1));
    let rest = match &segments[..] {
        ["api", _, rest @ ..] | ["apis", _, _, rest @ ..] => rest,
        _ => return false,
    };
    matches!(rest, [_] | ["namespaces", _, _])
}

#[cfg(test)]
mod tests {
    use super::*;
    use Consumer::{Agent, Dns, Ingress};
    use serde_json::{Value, from_value, json};

    #[test]
    fn each_client_reads_only_its_part_and_nobody_writes() {
        let snapshot = from_value(json!({
            "/api/v1/nodes": {"n": 1, "m": 2},
            "/api/v1/namespaces/a/secrets/s": {"a/s": 3},
            "/api/v1/namespaces/a/secrets/absent": {},
            "/api/v1/namespaces/kube-system/configmaps/kube-dns": {},
            "/api/v1/namespaces/a/serviceaccounts/default/token?pod=u&seconds=600&audience=": {"default": 4},
            "/apis/discovery.k8s.io/v1/endpointslices": {"a/cached": 5},
            "/caravel/v1/ingress-certificates": {"a/tls": 6},
        }));
        let snapshot: Snapshot = snapshot.unwrap();
        let slices: Section = from_value(json!({"a/current": 7})).unwrap();
        let body = br#"{"spec": {"audiences": [], "expirationSeconds": 600, "boundObjectRef": {"uid": "u"}}}"#;
        // Columns: the client, its request, and the expected JSON or status code. Each cached
        // object is just a number.
        #[rustfmt::skip]
        let cases = [
            (Agent, "GET /api/v1/nodes?limit=500", "[2,1]"),
            (Agent, "GET /api/v1/nodes?fieldSelector=metadata.name%3Dn", "[1]"),
            (Agent, "GET /api/v1/nodes?&watch=true&timeoutSeconds=290", "watch"),
            (Agent, "GET /api/v1/nodes/n", "1"),
            (Agent, "GET /api/v1/nodes/x", "404"),
            (Agent, "PATCH /api/v1/nodes/n", "504"),
            (Agent, "POST /api/v1/nodes", "504"),
            (Agent, "GET /api/v1/namespaces/a/secrets/s", "3"),
            // The cache knows that `absent` does not exist, but knows nothing about `unknown`.
            (Agent, "GET /api/v1/namespaces/a/secrets/absent", "404"),
            (Agent, "GET /api/v1/namespaces/a/secrets/unknown", "504"),
            (Agent, "POST /api/v1/namespaces/a/serviceaccounts/default/token", "4"),
            (Agent, "POST /api/v1/namespaces/a/serviceaccounts/other/token", "504"),
            // The agent may read this path, but it is not cached.
            (Agent, "GET /caravel/v1/network-policy", "504"),
            (Agent, "GET /caravel/v1/ingress-certificates", "403"),
            (Dns, "GET /apis/discovery.k8s.io/v1/endpointslices", "[7]"),
            (Dns, "GET /api/v1/namespaces/kube-system/configmaps?fieldSelector=metadata.name%3Dkube-dns", "[]"),
            (Dns, "GET /api/v1/namespaces/a/secrets/s", "403"),
            (Dns, "GET /api/v1/namespaces/a/secrets?fieldSelector=metadata.name%3Ds", "403"),
            (Dns, "POST /api/v1/namespaces/a/serviceaccounts/default/token", "403"),
            (Dns, "GET /caravel/v1/ingress-certificates", "403"),
            (Ingress, "GET /caravel/v1/ingress-certificates", "1 and \"synced\""),
            (Ingress, "GET /api/v1/namespaces/a/secrets/s", "403"),
        ];
        for (consumer, request, expected) in cases {
            let (method, uri) = request.split_once(' ').unwrap();
            let parts = (&method.parse().unwrap(), &uri.parse().unwrap(), &body[..]);
            let found = match route((&snapshot, &slices), consumer, parts) {
                Reply::Json(json) => {
                    let json: Value = serde_json::from_str(&json).unwrap();
                    json.get("items").unwrap_or(&json).to_string()
                }
                Reply::Watch { .. } => "watch".into(),
                Reply::Feed(lines, synced) => format!("{} and {synced}", lines.len()),
                Reply::Failure(status, _) => status.as_str().into(),
            };
            assert_eq!(found, expected, "{consumer:?} {request}");
        }
    }
}
