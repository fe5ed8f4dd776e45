//! Reads the service account tokens of the *old cluster*, the Kubernetes cluster from which this
//! one was migrated (ADR 103). [`Inherited`] has the old cluster's public keys, and knows which of
//! its Secrets held which token.

use super::{Claims, MAX_TTL, ObjectRef, PrivateClaims};
use crate::authn::inherited::Inherited;
use serde::Deserialize;

/// The claims of a token in a Secret, as in `pkg/serviceaccount/legacy.go`.
#[derive(Deserialize)]
struct LegacyClaims {
    iss: String,
    sub: String,
    #[serde(rename = "kubernetes.io/serviceaccount/namespace")]
    namespace: String,
    #[serde(rename = "kubernetes.io/serviceaccount/secret.name")]
    secret: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.name")]
    account: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.uid")]
    account_uid: String,
}

/// The claims of `token`, if a key of the old cluster has signed it. A long-lived token from a
/// Secret names no audience, so it is given `audiences`.
pub(super) fn claims(old: &Inherited, token: &str, audiences: &[String]) -> Option<Claims> {
    let payload = old.payload(token)?;
    let Some(secret_uid) = old.secret_uid(token) else {
        return serde_json::from_slice(&payload).ok();
    };
    let legacy: LegacyClaims = serde_json::from_slice(&payload).ok()?;
    Some(Claims {
        aud: audiences.to_vec(),
        // A token from a Secret does not expire. As a Unix time, this is in the year 2106.
        exp: MAX_TTL,
        iat: 0,
        iss: legacy.iss,
        jti: String::new(),
        kubernetes: PrivateClaims {
            namespace: legacy.namespace,
            node: None,
            pod: None,
            secret: Some(ObjectRef {
                name: legacy.secret,
                uid: secret_uid.clone(),
            }),
            serviceaccount: ObjectRef {
                name: legacy.account,
                uid: legacy.account_uid,
            },
            warnafter: None,
        },
        machine_uid: String::new(),
        nbf: 0,
        sub: legacy.sub,
    })
}
