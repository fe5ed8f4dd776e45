//! The annotations that request an ACME certificate, and the format of HTTP-01 challenges. The
//! leader publishes the challenges in ConfigMaps, and the nodes' Ingress proxies serve them
//! (ADR 61).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// Set to `true` on an Ingress or a Gateway to request certificates for it.
pub const ANNOTATION: &str = "caravel.io/acme";
/// Changing this annotation's value resets the back-off after a failed ACME order.
pub const RETRY: &str = "caravel.io/acme-retry";

/// The namespace of the ConfigMaps with the challenges.
pub const NAMESPACE: &str = "kube-system";
/// The label of a ConfigMap with challenges. Its value is the namespace that placed the order.
pub const CHALLENGES: &str = "acme.caravel.io/challenges";
/// The data key in such a ConfigMap. Its value is a JSON list of [`Challenge`].
pub const KEY: &str = "json";

/// The URL path prefix of challenges. A CA fetches a challenge over plain HTTP, even before the
/// host has a certificate.
pub const PATH: &str = "/.well-known/acme-challenge/";

/// The reasons of the Events about the certificates of an Ingress or a Gateway.
pub mod reason {
    pub const ISSUED: &str = "CertificateIssued";
    pub const PENDING: &str = "CertificatePending";
    pub const DELAYED: &str = "CertificateDelayed";
    pub const FAILED: &str = "CertificateFailed";
    pub const INVALID: &str = "InvalidCertificateRequest";
    pub const NOT_CONFIGURED: &str = "AcmeNotConfigured";
    pub const NOT_OWNED: &str = "HostNotOwned";
    pub const WILDCARD: &str = "WildcardNotSupported";

    pub const ALL: [&str; 8] = [
        ISSUED,
        PENDING,
        DELAYED,
        FAILED,
        INVALID,
        NOT_CONFIGURED,
        NOT_OWNED,
        WILDCARD,
    ];
}

/// A set of listeners on which a challenge may be served: those of all Ingresses, or those of one
/// Gateway.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Frontend {
    Ingress,
    /// A Gateway, by its UID.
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
