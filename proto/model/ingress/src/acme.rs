//! The annotations that request a certificate, and the HTTP-01 challenges that the leader publishes for the proxies (ADR 61).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// With `true`, an Ingress or a Gateway gets certificates.
pub const ANNOTATION: &str = "caravel.io/acme";
/// A new value ends the back-off after a failed order.
pub const RETRY: &str = "caravel.io/acme-retry";

/// Of the ConfigMaps.
pub const NAMESPACE: &str = "kube-system";
/// Marks those with challenges. Its value is the namespace that ordered.
pub const CHALLENGES: &str = "acme.caravel.io/challenges";
/// The key of their data, which is a JSON list of [`Challenge`].
pub const KEY: &str = "json";

/// Certificate authorities fetch it over HTTP, also before the host has a certificate.
pub const PATH: &str = "/.well-known/acme-challenge/";

/// The ports at which a namespace may prove that it has a host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Frontend {
    Ingress,
    /// By UID.
    Gateway(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Challenge {
    pub host: String,
    pub token: String,
    /// The body of the response.
    pub key_authorization: String,
    pub frontends: BTreeSet<Frontend>,
}
