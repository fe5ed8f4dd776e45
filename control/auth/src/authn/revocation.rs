//! Decides whether a credential belongs to a revoked machine (ADR 74). This module does no I/O.
//!
//! An administrator revokes a node by its name, which stores a random *machine UID* for that name.
//! From then on, a credential for that name is valid only if it carries this UID. The revoked
//! machine's credentials lack the UID. A machine gets the UID by joining with a token that is newer
//! than the revocation. The credentials that the machine requests later carry the UID too.

use crate::user::{DNS_SERVER, INGRESS_PROXY, UserInfo};
use caravel_api::Key;

/// The datastore prefix of revocations. It belongs to no API resource, so no API request can read or remove one.
pub const PREFIX: &str = "/registry/caravel/revocations/";
pub(crate) const NODE_EXTRA: &str = "authentication.kubernetes.io/node-name";
pub(crate) const MACHINE_EXTRA: &str = "caravel.io/machine-uid";

/// The key of a node's revocation, whose `metadata.uid` is the machine UID.
pub fn key(node: &str) -> Key {
    Key::from(format!("{PREFIX}{node}"))
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the credentials of node {0} were revoked")]
pub struct Revoked(String);

/// The machine that holds a credential.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Machine {
    pub node: String,
    /// The machine UID. It is empty unless the machine joined after its node name was revoked.
    pub uid: String,
}

impl Machine {
    /// Returns the machine of a user that is a node, a node's DNS server or Ingress proxy, or a
    /// token that is bound to a node or to one of its pods. Returns `None` for any other user.
    pub fn of(user: &UserInfo) -> Option<Self> {
        let extra = |key: &str| user.extra.get(key)?.first().cloned();
        let node = (user.as_node())
            .or_else(|| user.as_node_service(DNS_SERVER))
            .or_else(|| user.as_node_service(INGRESS_PROXY));
        Some(match node {
            Some(node) => Self {
                node: node.to_owned(),
                uid: user.uid.clone(),
            },
            None => Self {
                node: extra(NODE_EXTRA)?,
                uid: extra(MACHINE_EXTRA).unwrap_or_default(),
            },
        })
    }

    /// Fails if this machine is revoked. `required` is the machine UID that is stored for the node
    /// name, or `None` if that name has no revocation.
    pub fn check(&self, required: Option<&str>) -> Result<(), Revoked> {
        if required.is_some_and(|uid| uid != self.uid) {
            return Err(Revoked(self.node.clone()));
        }
        Ok(())
    }
}
