//! The config of one Gateway or route, with all its references resolved. The Gateway controller
//! stores it as JSON in a ConfigMap, from which the nodes' proxies read it. `tests/upgrade/gateway`
//! has samples.
//!
//! Unknown fields are refused. Otherwise, a proxy of an earlier release could ignore a filter that
//! it does not know, and serve the route unfiltered.

use caravel_api::ObjectName;
use serde::{Deserialize, Serialize};

use crate::filters::Filter;
use crate::hostname;

/// The key of the ConfigMap's data.
pub const KEY: &str = "config";

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Config {
    Gateway(Gateway),
    Route(Route),
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Gateway {
    pub name: ObjectName,
    pub uid: String,
    pub ports: Vec<Port>,
    /// The Secret with the client certificate that the Gateway presents to backends.
    pub client_certificate: Option<ObjectName>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Port {
    /// The port that clients connect to.
    pub port: u16,
    /// Where the proxies listen: the node port of the Gateway's Service.
    pub node_port: u16,
    pub listeners: Vec<Listener>,
    /// A CA bundle, as PEM. If set, clients of HTTPS listeners need a certificate.
    pub client_ca: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Listener {
    pub name: String,
    /// The listener's hostname. If it is empty, the listener matches any host.
    pub hostname: String,
    pub mode: Mode,
    /// The TLS Secrets. A TLS listener without a Secret refuses connections for its hosts, so that
    /// those connections do not fall through to a listener with a wildcard or no hostname.
    pub certificates: Vec<ObjectName>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Mode {
    #[default]
    Http,
    Https,
    /// A TLS listener that forwards the connection without decrypting it.
    Passthrough,
    /// A TLS listener that decrypts the connection, and forwards the plain stream.
    Terminate,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Route {
    pub name: ObjectName,
    pub is_grpc: bool,
    /// The creation time, in Unix seconds. Of two equally specific routes, the older one wins.
    pub created: i64,
    pub parents: Vec<Parent>,
    /// The route's hostnames. If there are none, the listener's hostname applies.
    pub hostnames: Vec<String>,
    pub rules: Vec<Rule>,
    /// The distinct backend Services. Rules refer to them by index.
    pub services: Vec<Service>,
    /// Whether this route is *closed*: it was not accepted, and only its rules that block requests
    /// are kept. See [`Route::closed`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_closed: bool,
}

/// A listener that the route is attached to.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Parent {
    pub gateway: ObjectName,
    pub uid: String,
    pub listener: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Rule {
    pub matches: Vec<Match>,
    pub filters: Vec<Filter>,
    pub backends: Vec<Backend>,
    /// The timeout of the whole request. 0 disables it, and `None` means the default.
    pub timeout_ms: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Match {
    pub path: Path,
    pub method: Option<String>,
    /// The conditions on headers. The pseudo-header `:path` matches against the request's path.
    pub headers: Vec<Parameter>,
    pub query: Vec<Parameter>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Path {
    Exact(String),
    /// A path prefix without its trailing slash.
    Prefix(String),
    Regex(String),
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Parameter {
    pub name: String,
    pub value: String,
    pub is_regex: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Backend {
    pub weight: u32,
    /// An index into the route's `services`. `None` if the reference is invalid, in which case this
    /// backend's share of the requests fails.
    pub service: Option<usize>,
    pub filters: Vec<Filter>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Service {
    pub name: ObjectName,
    pub port: u16,
    pub tls: Option<BackendTls>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct BackendTls {
    /// The name that is sent as SNI. The backend's certificate must be valid for this name, unless
    /// `dns_names` or `uris` list the acceptable names instead.
    pub hostname: String,
    /// A CA bundle, as PEM. `None` means the machine's CAs.
    pub ca: Option<String>,
    pub dns_names: Vec<String>,
    pub uris: Vec<String>,
}

impl Default for Path {
    fn default() -> Self {
        Self::Prefix(String::new())
    }
}

impl Config {
    pub fn is_closed(&self) -> bool {
        matches!(self, Self::Route(route) if route.is_closed)
    }
}

impl Gateway {
    pub fn secrets(&self) -> impl Iterator<Item = &ObjectName> {
        let listeners = self.ports.iter().flat_map(|port| &port.listeners);
        let certificates = listeners.flat_map(|listener| &listener.certificates);
        certificates.chain(&self.client_certificate)
    }
}

impl Route {
    /// Returns the *closed* form of a route that is not accepted, or `None` if it has no
    /// [guard](Rule::is_guard), which is a rule that keeps requests from all backends.
    ///
    /// Suppose that a route hides `/admin`, and another route in its namespace serves `/`. Dropping
    /// the first route entirely would expose `/admin`. So the closed form keeps the matches of the
    /// guards, and fails the requests that match them.
    pub fn closed(&self) -> Option<Self> {
        let guards = self.rules.iter().filter(|rule| rule.is_guard());
        let rule = Rule {
            matches: guards.flat_map(|rule| rule.matches.clone()).collect(),
            // This filter makes every request fail.
            filters: vec![Filter::Unsupported],
            ..Rule::default()
        };
        (!rule.matches.is_empty()).then(|| Self {
            rules: vec![rule],
            services: Vec::new(),
            is_closed: true,
            ..self.clone()
        })
    }
}

impl Rule {
    /// Whether this rule is a *guard*: it sends no request to any backend. Such a rule can be used
    /// to hide a path.
    pub fn is_guard(&self) -> bool {
        let responds_itself = |filters: &[Filter]| {
            filters
                .iter()
                .any(|filter| matches!(filter, Filter::Redirect(_) | Filter::Unsupported))
        };
        let is_unused = |backend: &Backend| {
            backend.weight == 0 || backend.service.is_none() || responds_itself(&backend.filters)
        };
        responds_itself(&self.filters) || self.backends.iter().all(is_unused)
    }
}

impl Port {
    /// The most specific listener for a host. Only that listener's routes serve the host.
    pub fn listener(&self, host: &str) -> Option<&Listener> {
        let listeners = self.listeners.iter();
        let matching = listeners.filter(|listener| hostname::matches(&listener.hostname, host));
        // An exact match wins, and otherwise the longest wildcard.
        matching.max_by_key(|listener| (listener.hostname == host, listener.hostname.len()))
    }

    pub fn is_tls(&self) -> bool {
        self.listeners
            .iter()
            .any(|listener| listener.mode != Mode::Http)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    #[test]
    fn the_stored_samples_are_read_and_written_unchanged() {
        for stored in [
            include_str!("../../../../tests/upgrade/gateway/gateway.json"),
            include_str!("../../../../tests/upgrade/gateway/route.json"),
            include_str!("../../../../tests/upgrade/gateway/closed-route.json"),
        ] {
            let config: Config = serde_json::from_str(stored).unwrap();
            let expected: Value = serde_json::from_str(stored).unwrap();
            assert_eq!(serde_json::to_value(config).unwrap(), expected);
        }
    }

    #[test]
    fn a_route_with_a_filter_of_a_later_release_is_refused() {
        let later = r#"{"route": {"rules": [{"filters": [{"signIn": {}}]}]}}"#;
        assert!(serde_json::from_str::<Config>(later).is_err());
    }
}
