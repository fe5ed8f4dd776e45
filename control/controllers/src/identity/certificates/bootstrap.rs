//! Decides whether a CertificateSigningRequest that was made with a bootstrap token may be approved
//! and signed.
//!
//! Upstream approves such a request for any node name. Whoever has a token can then impersonate an
//! existing node, and read the Secrets of its pods. Caravel requires that the node name is unused
//! (ADR 107).

use caravel_api::{Kind as _, ObjectName};
use caravel_auth::bootstrap_token::{BootstrapToken, secret_name};
use caravel_auth::join::SECRET_NAMESPACE;
use caravel_auth::revocation;
use caravel_store::Undecodable;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Secret};

use super::Issuer;
use crate::cluster::Cluster;

/// Returns the reason why the token `id` must not obtain a certificate for `node`, or `None` if it
/// may.
pub(super) fn denial(
    cluster: &Cluster,
    issuer: &dyn Issuer,
    id: &str,
    node: &str,
    now: Timestamp,
) -> Result<Option<&'static str>, Undecodable> {
    let secret = cluster.get::<Secret>(&ObjectName::new(SECRET_NAMESPACE, secret_name(id)))?;
    let token = secret.and_then(|secret| BootstrapToken::from_secret(&secret));
    // `user` returns `None` if the token no longer authenticates anyone.
    Ok(if token.and_then(|token| token.user(now)).is_none() {
        Some("the bootstrap token has expired or was deleted: join with a new one")
    } else if cluster.entry(&revocation::key(node)).is_some() {
        Some("a machine of this name was revoked: join with another --node-name")
    } else if cluster
        .entry(&Node::resource_type().key("", node))
        .is_some()
    {
        Some("a Node of this name exists: delete it, or join with another --node-name")
    } else if issuer.reserves(node) {
        Some("this node name is invalid, reserved or a server's: join with another --node-name")
    } else {
        None
    })
}
