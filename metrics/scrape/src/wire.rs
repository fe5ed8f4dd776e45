//! The protobuf messages with which the leader collects the series that a node has scraped from its
//! pods. The request is `POST /metrics/pods` on the kubelet API.
//!
//! The *rules* define custom metrics, in prometheus-adapter's format. A *monitor* is a
//! ServiceMonitor or a PodMonitor.
//!
//! Each response has all recent samples of the requested series, so a new leader has as much
//! history as the previous leader. Times are sent as ages, so that no two clocks are compared.
//! Fields may only be added, because servers and nodes are upgraded one by one.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;

use crate::exposition::BadPage;
use crate::exposition::protobuf::fields;
use crate::{BadMatcher, Matcher, Operator, Selector};

/// The leader's request for a node's scraped series.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SeriesRequest {
    /// How long the node should keep samples: the longest range in the rules.
    #[prost(uint64, tag = "1")]
    pub keep_ms: u64,
    /// The series whose values are needed now.
    #[prost(message, repeated, tag = "2")]
    pub wants: Vec<Want>,
    /// The rules' `seriesQuery` selectors. The node lists each [`Family`] that matches one of them.
    #[prost(message, repeated, tag = "3")]
    pub selectors: Vec<WireSelector>,
    /// The version of this node's list of families that the leader already has. The leader copies
    /// it from the last [`Answer::known`].
    #[prost(fixed64, tag = "4")]
    pub known: u64,
    /// The endpoints of this node's pods that monitors select.
    #[prost(message, repeated, tag = "5")]
    pub monitored: Vec<Monitored>,
}

/// An endpoint that a ServiceMonitor or PodMonitor selects. The message has no IP address, so that
/// a node can scrape only its own pods.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Monitored {
    #[prost(string, tag = "1")]
    pub pod_uid: String,
    /// The monitor's kind and name for messages, such as `ServiceMonitor shop/web`.
    #[prost(string, tag = "2")]
    pub monitor: String,
    #[prost(bool, tag = "3")]
    pub https: bool,
    #[prost(uint32, tag = "4")]
    pub port: u32,
    /// The path, including any query string.
    #[prost(string, tag = "5")]
    pub path: String,
    /// Labels that are added to every series.
    #[prost(btree_map = "string, string", tag = "6")]
    pub labels: BTreeMap<String, String>,
    /// Whether a series' own labels override `labels`.
    #[prost(bool, tag = "7")]
    pub honor_labels: bool,
    #[prost(message, repeated, tag = "8")]
    pub relabelings: Vec<Relabeling>,
    /// The maximum number of series after relabeling, or 0 for no limit.
    #[prost(uint64, tag = "9")]
    pub sample_limit: u64,
    /// The Service by which the pod was selected, if any.
    #[prost(string, tag = "10")]
    pub service: String,
    /// The time limit of a scrape, or 0 for the default.
    #[prost(uint32, tag = "11")]
    pub timeout_ms: u32,
    #[prost(bool, tag = "12")]
    pub refuses_redirects: bool,
    #[prost(message, optional, tag = "13")]
    pub limits: Option<Limits>,
    #[prost(message, optional, tag = "14")]
    pub credentials: Option<Credentials>,
}

/// A monitor's `labelLimit`, `labelNameLengthLimit`, `labelValueLengthLimit` and `bodySizeLimit`. 0
/// means no limit.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Limits {
    #[prost(uint64, tag = "1")]
    pub labels: u64,
    #[prost(uint64, tag = "2")]
    pub name_length: u64,
    #[prost(uint64, tag = "3")]
    pub value_length: u64,
    #[prost(uint64, tag = "4")]
    pub body_bytes: u64,
}

/// The values that a monitor takes from Secrets and ConfigMaps (ADR 110). They are never logged.
#[derive(Clone, PartialEq, Eq, Message)]
#[prost(skip_debug)]
pub struct Credentials {
    /// The value of the header `Authorization`, or empty.
    #[prost(bytes = "vec", tag = "1")]
    pub authorization: Vec<u8>,
    #[prost(message, optional, tag = "2")]
    pub tls: Option<Tls>,
    /// The request for an OAuth 2.0 token. If this is set, the token is sent instead of
    /// `authorization`.
    #[prost(message, optional, tag = "3")]
    pub token_request: Option<TokenRequest>,
}

/// The settings of an HTTPS connection. If they are absent, no certificate is verified or
/// presented.
#[derive(Clone, PartialEq, Eq, Message)]
#[prost(skip_debug)]
pub struct Tls {
    #[prost(bool, tag = "1")]
    pub skip_verify: bool,
    /// The CAs in PEM. If this is empty, the node's trusted CAs are used.
    #[prost(bytes = "vec", tag = "2")]
    pub ca: Vec<u8>,
    /// The client's certificate and key in PEM, or empty.
    #[prost(bytes = "vec", tag = "3")]
    pub identity: Vec<u8>,
    /// The name to verify. If it is empty, the IP address is verified.
    #[prost(string, tag = "4")]
    pub server_name: String,
}

/// A request for a token by the client credentials grant (RFC 6749, section 4.4). The token
/// endpoint is a pod in the monitor's namespace.
#[derive(Clone, PartialEq, Eq, Message)]
#[prost(skip_debug)]
pub struct TokenRequest {
    /// The IP address and port of the token endpoint's pod.
    #[prost(string, tag = "1")]
    pub address: String,
    /// The monitor's `tokenUrl`, which names that pod's Service.
    #[prost(string, tag = "2")]
    pub url: String,
    #[prost(message, optional, tag = "3")]
    pub tls: Option<Tls>,
    /// The form-encoded request body, without the client's ID and secret.
    #[prost(string, tag = "4")]
    pub form: String,
    /// The client's ID, URL-encoded.
    #[prost(string, tag = "5")]
    pub client_id: String,
    /// The client's secret, URL-encoded.
    #[prost(string, tag = "6")]
    pub client_secret: String,
}

macro_rules! redacted {
    ($($message:ty),*) => {$(
        impl std::fmt::Debug for $message {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("<redacted>")
            }
        }
    )*};
}

redacted!(Credentials, Tls, TokenRequest);

/// Prometheus' `relabel_config`, with its defaults filled in.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Relabeling {
    #[prost(string, tag = "1")]
    pub action: String,
    #[prost(string, repeated, tag = "2")]
    pub source_labels: Vec<String>,
    #[prost(string, tag = "3")]
    pub separator: String,
    #[prost(string, tag = "4")]
    pub regex: String,
    #[prost(string, tag = "5")]
    pub target_label: String,
    #[prost(string, tag = "6")]
    pub replacement: String,
    #[prost(uint64, tag = "7")]
    pub modulus: u64,
}

/// A series name whose values the leader needs.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Message)]
pub struct Want {
    #[prost(string, tag = "1")]
    pub series: String,
    /// An empty namespace means all namespaces.
    #[prost(string, tag = "2")]
    pub namespace: String,
}

#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct WireSelector {
    #[prost(message, repeated, tag = "1")]
    pub matchers: Vec<WireMatcher>,
}

#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct WireMatcher {
    #[prost(string, tag = "1")]
    pub label: String,
    /// `=`, `!=`, `=~`, `!~`.
    #[prost(string, tag = "2")]
    pub operator: String,
    #[prost(string, tag = "3")]
    pub value: String,
}

/// A node's response to a [`SeriesRequest`].
#[derive(Clone, PartialEq, Message)]
pub struct Answer {
    /// The version of the list of families. If the request has the same version, `families` is
    /// empty.
    #[prost(fixed64, tag = "1")]
    pub known: u64,
    #[prost(message, repeated, tag = "2")]
    pub families: Vec<Family>,
    #[prost(message, repeated, tag = "3")]
    pub pods: Vec<PodSeries>,
    /// Wanted series that did not fit into their namespace's share of the response. Queries that
    /// use them fail, since a partial sum would be wrong.
    #[prost(message, repeated, tag = "4")]
    pub omitted: Vec<Want>,
}

/// The memory overhead in bytes of a decoded message and of a decoded string.
const MESSAGE_OVERHEAD: usize = 128;
const STRING_OVERHEAD: usize = 32;
/// The limit on the total memory overhead of a decoded response. The largest response that a
/// correct node can send needs little more than half of this limit.
const MAX_OVERHEAD: usize = 64 << 20;

/// Why a node's response is rejected.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum BadResponse {
    #[error(transparent)]
    Framing(#[from] BadPage),
    #[error("the response has too many parts")]
    TooManyParts,
    #[error(transparent)]
    Decode(#[from] prost::DecodeError),
}

impl Answer {
    /// Decodes a response, after checking that it does not have too many nested messages and
    /// strings. An empty message takes two bytes on the wire, but over a hundred in memory.
    ///
    /// # Errors
    /// The response is invalid or has too many parts.
    pub fn decode_bounded(body: Bytes) -> Result<Self, BadResponse> {
        // These are the tags of the fields of `Answer` that contain nested messages.
        const FAMILIES: u64 = 2;
        const PODS: u64 = 3;
        const OMITTED: u64 = 4;
        let mut overhead = 0;
        // A field that cannot be parsed here, such as a protobuf group, must be an error. `prost`
        // would skip it and decode the rest of the body, whose overhead has not been counted.
        for field in fields(&body) {
            let (outer_tag, message) = field?;
            if !matches!(outer_tag, FAMILIES | PODS | OMITTED) {
                continue;
            }
            overhead += MESSAGE_OVERHEAD;
            for field in fields(message.bytes()) {
                let (inner_tag, part) = field?;
                overhead += match (outer_tag, inner_tag) {
                    // `PodSeries::series`.
                    (PODS, 5) => MESSAGE_OVERHEAD,
                    // The packed lists `Family::selectors` and `PodSeries::ages_ms`.
                    (FAMILIES, 3) | (PODS, 4) => 8 * (1 + part.bytes().len()),
                    // The strings `Family::labels` and `PodSeries::services`.
                    (FAMILIES, 2) | (PODS, 3) => STRING_OVERHEAD,
                    _ => 0,
                };
            }
            if overhead > MAX_OVERHEAD {
                return Err(BadResponse::TooManyParts);
            }
        }
        Ok(Self::decode(body)?)
    }
}

/// The series of one namespace that have the same name and the same label names.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Message)]
pub struct Family {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, repeated, tag = "2")]
    pub labels: Vec<String>,
    /// The indexes of the [`SeriesRequest::selectors`] that match at least one of the series.
    #[prost(uint32, repeated, tag = "3")]
    pub selectors: Vec<u32>,
    /// The namespace of the series. It is empty if the node is of an older release, which does not
    /// send it.
    #[prost(string, tag = "4")]
    pub namespace: String,
}

impl Family {
    /// The approximate memory in bytes.
    pub fn size(&self) -> usize {
        self.encoded_len()
            + MESSAGE_OVERHEAD
            + STRING_OVERHEAD * (self.labels.len() + self.selectors.len())
    }
}

#[derive(Clone, PartialEq, Message)]
pub struct PodSeries {
    #[prost(string, tag = "1")]
    pub namespace: String,
    #[prost(string, tag = "2")]
    pub pod: String,
    /// The Services that select the pod.
    #[prost(string, repeated, tag = "3")]
    pub services: Vec<String>,
    /// The age of each scrape, oldest first.
    #[prost(uint32, repeated, tag = "4")]
    pub ages_ms: Vec<u32>,
    #[prost(message, repeated, tag = "5")]
    pub series: Vec<Values>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Values {
    /// The series' name and labels, encoded by [`crate::Series::to_wire`].
    #[prost(bytes = "bytes", tag = "1")]
    pub series: Bytes,
    /// One value for each of [`PodSeries::ages_ms`]. It is [`crate::MISSING`] if that scrape lacked
    /// the series.
    #[prost(double, repeated, tag = "2")]
    pub values: Vec<f64>,
}

impl From<&Selector> for WireSelector {
    fn from(selector: &Selector) -> Self {
        let matchers = selector.0.iter().map(|matcher| WireMatcher {
            label: matcher.label.clone(),
            operator: match matcher.operator {
                Operator::Equal => "=",
                Operator::NotEqual => "!=",
                Operator::Matches => "=~",
                Operator::NotMatches => "!~",
            }
            .into(),
            value: matcher.value.clone(),
        });
        Self {
            matchers: matchers.collect(),
        }
    }
}

impl TryFrom<&WireSelector> for Selector {
    type Error = BadMatcher;

    fn try_from(wire: &WireSelector) -> Result<Self, BadMatcher> {
        let matchers = wire.matchers.iter().map(|matcher| {
            let operator = match matcher.operator.as_str() {
                "!=" => Operator::NotEqual,
                "=~" => Operator::Matches,
                "!~" => Operator::NotMatches,
                _ => Operator::Equal,
            };
            Matcher::new(&matcher.label, operator, &matcher.value)
        });
        Ok(Self(matchers.collect::<Result<_, _>>()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_with_too_many_empty_messages_is_rejected() {
        let answer = Answer {
            pods: vec![PodSeries::default(); 3],
            ..Answer::default()
        };
        assert_eq!(
            Answer::decode_bounded(answer.encode_to_vec().into()),
            Ok(answer)
        );
        // These two bytes encode one empty element of `pods`.
        let empty_pods = [0x1a, 0].repeat(600_000);
        // These two bytes start and end an empty protobuf group.
        let behind_a_group = [&[0x7b, 0x7c], &empty_pods[..]].concat();
        assert!(Answer::decode_bounded(behind_a_group.into()).is_err());
        assert!(Answer::decode_bounded(empty_pods.into()).is_err());
    }
}
