//! The identity of the user who makes a request. An identity carries no permissions, because the
//! authorizers decide those.
//!
//! Follows upstream's `apiserver/pkg/authentication/user`.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub const ANONYMOUS: &str = "system:anonymous";
pub const UNAUTHENTICATED: &str = "system:unauthenticated";
pub const AUTHENTICATED: &str = "system:authenticated";
pub const MASTERS: &str = "system:masters";
pub const NODES: &str = "system:nodes";
pub const SERVICE_ACCOUNTS: &str = "system:serviceaccounts";
pub(crate) const NODE_PREFIX: &str = "system:node:";
const SERVICE_ACCOUNT_PREFIX: &str = "system:serviceaccount:";

/// A process that runs on every node under its own identity: the user `GROUP:NODE` in the group `GROUP`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeService {
    pub group: &'static str,
}

pub const DNS_SERVER: NodeService = NodeService {
    group: "system:node-dns",
};
pub const INGRESS_PROXY: NodeService = NodeService {
    group: "system:node-ingress",
};

impl NodeService {
    pub fn user_name(self, node: &str) -> String {
        format!("{}:{node}", self.group)
    }
}

/// A user. It serializes as the `status.userInfo` of a SelfSubjectReview.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserInfo {
    #[serde(rename = "username")]
    pub name: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uid: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub extra: BTreeMap<String, Vec<String>>,
}

impl UserInfo {
    pub fn new(name: impl Into<String>, groups: &[&str]) -> Self {
        Self {
            name: name.into(),
            groups: groups.iter().map(|g| (*g).to_owned()).collect(),
            ..Self::default()
        }
    }

    /// The user of a request with neither a certificate nor a token.
    pub fn anonymous() -> Self {
        Self::new(ANONYMOUS, &[UNAUTHENTICATED])
    }

    /// The identity of the API server itself, for work that belongs to no controller.
    pub fn apiserver() -> Self {
        Self::new("system:apiserver", &[MASTERS, AUTHENTICATED])
    }

    /// A built-in component with an identity of its own, such as `system:kube-scheduler`.
    pub fn component(name: &str) -> Self {
        Self::new(name, &[AUTHENTICATED])
    }

    /// The identity of a built-in controller. `name` is upstream's name for it, such as
    /// `replicaset-controller`.
    pub fn controller(name: &str) -> Self {
        Self::service_account("kube-system", name, "")
    }

    pub fn service_account(namespace: &str, name: &str, uid: &str) -> Self {
        let mut user = Self::new(
            service_account_name(namespace, name),
            &[
                SERVICE_ACCOUNTS,
                &format!("{SERVICE_ACCOUNTS}:{namespace}"),
                AUTHENTICATED,
            ],
        );
        uid.clone_into(&mut user.uid);
        user
    }

    pub fn node(name: &str) -> Self {
        Self::new(format!("{NODE_PREFIX}{name}"), &[NODES, AUTHENTICATED])
    }

    pub fn in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|g| g == group)
    }

    pub fn is_anonymous(&self) -> bool {
        self.name == ANONYMOUS
    }

    /// Whether the user is in `system:masters`, which bypasses authorization.
    pub fn is_master(&self) -> bool {
        self.in_group(MASTERS)
    }

    /// The node's name, if this user is a node. That requires both the name prefix and the group `system:nodes`.
    pub fn as_node(&self) -> Option<&str> {
        self.name
            .strip_prefix(NODE_PREFIX)
            .filter(|n| !n.is_empty() && self.in_group(NODES))
    }

    /// If this user is the `service` of a node, that node's name.
    pub fn as_node_service(&self, service: NodeService) -> Option<&str> {
        let node = self.name.strip_prefix(service.group)?.strip_prefix(':')?;
        (!node.is_empty() && self.in_group(service.group)).then_some(node)
    }

    /// If this user is a service account, its namespace and name.
    pub fn as_service_account(&self) -> Option<(&str, &str)> {
        self.name
            .strip_prefix(SERVICE_ACCOUNT_PREFIX)?
            .split_once(':')
            .filter(|(ns, n)| !ns.is_empty() && !n.is_empty() && !n.contains(':'))
    }
}

pub fn service_account_name(namespace: &str, name: &str) -> String {
    format!("{SERVICE_ACCOUNT_PREFIX}{namespace}:{name}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_service_is_neither_its_node_nor_another_service() {
        let name = INGRESS_PROXY.user_name("n1");
        let proxy = UserInfo::new(&name, &[INGRESS_PROXY.group]);
        assert_eq!(proxy.as_node_service(INGRESS_PROXY), Some("n1"));
        assert_eq!(
            (proxy.as_node(), proxy.as_node_service(DNS_SERVER)),
            (None, None)
        );
        assert_eq!(
            UserInfo::new(name, &[]).as_node_service(INGRESS_PROXY),
            None
        );
    }

    #[test]
    fn nodes_and_service_accounts_are_recognized_by_their_user_names() {
        assert_eq!(UserInfo::node("n1").as_node(), Some("n1"));
        assert_eq!(
            UserInfo::new("system:node:n1", &["dev"]).as_node(),
            None,
            "a node must also be in system:nodes"
        );
        assert_eq!(UserInfo::new("system:node:", &[NODES]).as_node(), None);
        assert_eq!(
            UserInfo::service_account("a", "b", "u").as_service_account(),
            Some(("a", "b"))
        );
        assert_eq!(
            UserInfo::new("system:serviceaccount:a", &[]).as_service_account(),
            None
        );
    }
}
