//! Builds and serializes an audit Event. Every value whose length the client controls is truncated.

use super::policy::{Level, Stage};
use crate::request::info::RequestInfo;
use caravel_api::{ApiError, time};
use caravel_auth::UserInfo;
use http::{HeaderMap, Uri, header};
use serde::Serialize;
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// The length at which a value from the client is truncated, in characters.
const MAX_CHARS: usize = 2_048;
/// The most addresses that are taken from X-Forwarded-For.
const MAX_FORWARDED_ADDRESSES: usize = 16;

/// How a request's handler finished.
#[derive(Debug)]
pub(crate) enum Outcome {
    Responded,
    Failed(Box<ApiError>),
    Panicked,
}

#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct ObjectRef {
    #[serde(skip_serializing_if = "String::is_empty")]
    resource: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    namespace: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    api_group: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    api_version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    subresource: String,
}

#[derive(Clone, Debug, Default, Serialize)]
struct Metadata {}

/// The `responseStatus` of an audit event.
#[derive(Clone, Debug, Default, Serialize)]
struct ResponseStatus {
    metadata: Metadata,
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    code: u16,
}

/// An `audit.k8s.io/v1` Event, with its fields in upstream's order.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Event {
    kind: &'static str,
    api_version: &'static str,
    pub(super) level: Level,
    #[serde(rename = "auditID")]
    audit_id: String,
    stage: Stage,
    #[serde(rename = "requestURI")]
    request_uri: String,
    verb: String,
    user: UserInfo,
    #[serde(skip_serializing_if = "Option::is_none")]
    impersonated_user: Option<UserInfo>,
    #[serde(rename = "sourceIPs", skip_serializing_if = "Vec::is_empty")]
    source_ips: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    user_agent: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    object_ref: Option<ObjectRef>,
    #[serde(skip_serializing_if = "Option::is_none")]
    response_status: Option<ResponseStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) request_object: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) response_object: Option<Box<RawValue>>,
    request_received_timestamp: String,
    stage_timestamp: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) annotations: BTreeMap<std::borrow::Cow<'static, str>, String>,
}

fn truncate(text: &str) -> String {
    text.chars().take(MAX_CHARS).collect()
}

impl Event {
    pub(super) fn begin(
        id: &str,
        uri: &Uri,
        headers: &HeaderMap,
        peer: Option<SocketAddr>,
    ) -> Self {
        let agent = headers
            .get(header::USER_AGENT)
            .and_then(|value| value.to_str().ok());
        Self {
            kind: "Event",
            api_version: "audit.k8s.io/v1",
            level: Level::Metadata,
            audit_id: id.to_owned(),
            stage: Stage::ResponseComplete,
            request_uri: truncate(
                uri.path_and_query()
                    .map_or(uri.path(), http::uri::PathAndQuery::as_str),
            ),
            verb: String::new(),
            user: UserInfo::default(),
            impersonated_user: None,
            source_ips: source_ips(headers, peer),
            user_agent: truncate(agent.unwrap_or_default()),
            object_ref: None,
            response_status: None,
            request_object: None,
            response_object: None,
            request_received_timestamp: now(),
            stage_timestamp: String::new(),
            annotations: BTreeMap::new(),
        }
    }

    /// Sets the verb and the object of the request.
    pub(super) fn set_verb_and_object(&mut self, info: &RequestInfo) {
        self.verb = truncate(&info.verb);
        self.object_ref = info.is_resource.then(|| ObjectRef {
            resource: truncate(&info.resource),
            namespace: truncate(&info.namespace),
            name: truncate(&info.name),
            api_group: truncate(&info.group),
            api_version: truncate(&info.version),
            subresource: truncate(&info.subresource),
        });
    }

    /// Sets the name of a created object, which is in the request's body and not in its path.
    pub(super) fn created(&mut self, name: &str) {
        if let Some(object) = &mut self.object_ref
            && object.name.is_empty()
        {
            object.name = truncate(name);
        }
    }

    pub(super) fn set_user(&mut self, user: &UserInfo) {
        self.user = user.clone();
    }

    pub(super) fn impersonates(&mut self, user: &UserInfo) {
        self.impersonated_user = Some(user.clone());
    }

    /// Records the authorizer's decision.
    pub(super) fn record_decision(&mut self, allowed: bool, reason: &str) {
        let decision = if allowed { "allow" } else { "forbid" };
        self.annotations
            .insert("authorization.k8s.io/decision".into(), decision.to_owned());
        self.annotations
            .insert("authorization.k8s.io/reason".into(), truncate(reason));
    }

    pub(super) fn set_outcome(&mut self, code: u16, outcome: &Outcome) {
        let mut status = ResponseStatus {
            code,
            ..ResponseStatus::default()
        };
        if let Outcome::Failed(error) = outcome {
            // Use the error's code, because over gRPC the HTTP status of a failure is 200.
            status.code = error.code;
            status.status = Some("Failure");
            status.message = Some(truncate(&error.message));
            status.reason = Some(error.reason.to_string());
        }
        self.response_status = Some(status);
    }

    /// Marks the event as lacking a request or response body that its audit level requires.
    pub(super) fn mark_truncated(&mut self) {
        self.annotations
            .insert("audit.k8s.io/truncated".into(), "true".to_owned());
    }

    /// Serializes the event for `stage` as one line, including the newline.
    pub(super) fn line(&mut self, stage: Stage) -> Vec<u8> {
        self.stage = stage;
        self.stage_timestamp = now();
        if self.response_status.is_none() && stage != Stage::RequestReceived {
            self.annotations.insert(
                "caravel.dev/outcome".into(),
                "the client disconnected before the response was sent".to_owned(),
            );
        }
        // The event has only strings, numbers and valid JSON, so serializing it cannot fail.
        let mut line = serde_json::to_vec(self).unwrap_or_default();
        line.push(b'\n');
        line
    }
}

fn now() -> String {
    time::rfc3339_micro(caravel_host::clock::machine_now())
}

/// The addresses in `X-Forwarded-For` and `X-Real-Ip`, followed by the peer's address, as in
/// upstream. Any client can forge those headers.
fn source_ips(headers: &HeaderMap, peer: Option<SocketAddr>) -> Vec<String> {
    let forwarded = headers
        .get_all("x-forwarded-for")
        .iter()
        .chain(headers.get("x-real-ip"))
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .filter_map(|part| part.trim().parse::<std::net::IpAddr>().ok())
        .take(MAX_FORWARDED_ADDRESSES);
    let mut all: Vec<String> = forwarded
        .chain(peer.map(|peer| peer.ip().to_canonical()))
        .map(|address| address.to_string())
        .collect();
    all.dedup();
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::query::Query;
    use serde_json::{Value, json};

    fn event(method: &str, uri: &str, headers: &[(&'static str, &str)]) -> Event {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.append(*name, value.parse().unwrap());
        }
        let uri: Uri = uri.parse().unwrap();
        let peer = Some("192.0.2.7:5".parse().unwrap());
        let mut event = Event::begin("id", &uri, &map, peer);
        let query = Query::parse(uri.query());
        event.set_verb_and_object(&RequestInfo::parse(
            &method.parse().unwrap(),
            uri.path(),
            &query,
            &caravel_api::Catalog::built_in(),
        ));
        event
    }

    /// Returns the JSON without its timestamps. Asserts that it is one line, and that the
    /// timestamps have microseconds.
    fn read(mut event: Event) -> Value {
        let line = event.line(Stage::ResponseComplete);
        assert_eq!(line.iter().filter(|byte| **byte == b'\n').count(), 1);
        let mut value: Value = serde_json::from_slice(&line).unwrap();
        for time in ["requestReceivedTimestamp", "stageTimestamp"] {
            let text = value[time].as_str().unwrap();
            assert_eq!(text.len(), "2026-01-01T00:00:00.000000Z".len(), "{text}");
            value.as_object_mut().unwrap().remove(time);
        }
        value
    }

    #[test]
    fn a_record_has_the_user_the_object_and_the_outcome() {
        let mut audit_event = event(
            "PUT",
            "/apis/apps/v1/namespaces/a/deployments/b/scale?dryRun=All",
            &[
                ("user-agent", "kubectl/v1.37"),
                ("x-forwarded-for", "198.51.100.1, nonsense"),
            ],
        );
        audit_event.set_user(&UserInfo::new("joe", &["dev"]));
        audit_event.impersonates(&UserInfo::new("ann", &[]));
        audit_event.record_decision(false, "no rule");
        audit_event.set_outcome(
            403,
            &Outcome::Failed(Box::new(ApiError::new(403, "Forbidden", "no"))),
        );
        assert_eq!(
            read(audit_event),
            json!({
                "kind": "Event", "apiVersion": "audit.k8s.io/v1", "level": "Metadata", "auditID": "id",
                "stage": "ResponseComplete", "requestURI": "/apis/apps/v1/namespaces/a/deployments/b/scale?dryRun=All",
                "verb": "update", "user": {"username": "joe", "groups": ["dev"]}, "impersonatedUser": {"username": "ann"},
                "sourceIPs": ["198.51.100.1", "192.0.2.7"], "userAgent": "kubectl/v1.37",
                "objectRef": {"resource": "deployments", "namespace": "a", "name": "b", "apiGroup": "apps", "apiVersion": "v1", "subresource": "scale"},
                "responseStatus": {"metadata": {}, "status": "Failure", "message": "no", "reason": "Forbidden", "code": 403},
                "annotations": {"authorization.k8s.io/decision": "forbid", "authorization.k8s.io/reason": "no rule"},
            })
        );
    }

    #[test]
    fn an_abandoned_non_resource_request_has_no_object_or_status() {
        let value = read(event("GET", "/readyz?verbose", &[]));
        assert_eq!(value["verb"], "get");
        assert!(value.get("objectRef").is_none() && value.get("responseStatus").is_none());
        assert!(value["annotations"]["caravel.dev/outcome"].is_string());
    }

    #[test]
    fn long_values_from_the_client_are_truncated() {
        let long = "x".repeat(20_000);
        let uri = format!("/api/v1/namespaces/{long}/pods/{long}?{long}");
        let hops = vec!["198.51.100.1, 198.51.100.2"; 1000].join(",");
        let mut audit_event = event(
            "GET",
            &uri,
            &[("user-agent", &long), ("x-forwarded-for", &hops)],
        );
        audit_event.set_outcome(
            404,
            &Outcome::Failed(Box::new(ApiError::new(404, "NotFound", long))),
        );
        let line = audit_event.line(Stage::ResponseComplete);
        assert!(line.len() < 20_000, "{}", line.len());
    }
}
