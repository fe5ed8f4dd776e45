//! The roles and bindings that `kubeadm join` needs, under kubeadm's names. They are not part of
//! the default policy, and are only created once a bootstrap token for kubeadm exists (ADR 107).
//!
//! A rule is (verbs, API groups, resources), and a word in brackets is a resource name. The
//! arguments of `cluster_binding` are the binding's name, its role and its subjects.

use super::Bootstrap;
use super::table::{binding, cluster_binding, cluster_role, role};
use crate::authn::bootstrap_token::KUBEADM_GROUP;

const CSR_ROLE_PREFIX: &str = "system:certificates.k8s.io:certificatesigningrequests";

pub fn policy() -> Bootstrap {
    let token_users = format!("group:{KUBEADM_GROUP}");
    let nodes = "group:system:nodes";
    let tokens_and_nodes = format!("{token_users} {nodes}");
    // The Roles that allow reading one ConfigMap: namespace, name, the ConfigMap, and subjects.
    #[rustfmt::skip] // a table
    let readers = [
        ("kube-public", "kubeadm:bootstrap-signer-clusterinfo", "configmaps [cluster-info]", "user:system:anonymous"),
        ("kube-system", "kubeadm:nodes-kubeadm-config", "configmaps [kubeadm-config]", tokens_and_nodes.as_str()),
        ("kube-system", "kubeadm:kubelet-config", "configmaps [kubelet-config]", tokens_and_nodes.as_str()),
    ];
    #[rustfmt::skip] // a table
    let cluster_role_bindings = vec![
        cluster_binding("kubeadm:get-nodes", "kubeadm:get-nodes", &token_users),
        cluster_binding("kubeadm:kubelet-bootstrap", "system:node-bootstrapper", &token_users),
        cluster_binding("kubeadm:node-autoapprove-bootstrap", &format!("{CSR_ROLE_PREFIX}:nodeclient"), &token_users),
        cluster_binding("kubeadm:node-autoapprove-certificate-rotation", &format!("{CSR_ROLE_PREFIX}:selfnodeclient"), nodes),
    ];
    Bootstrap {
        cluster_roles: vec![cluster_role(
            "kubeadm:get-nodes",
            &[],
            &[("get", "core", "nodes")],
        )],
        cluster_role_bindings,
        roles: readers
            .map(|(namespace, name, object, _)| role(namespace, name, &[("get", "core", object)]))
            .into(),
        role_bindings: readers
            .map(|(namespace, name, _, subjects)| binding(namespace, name, name, subjects))
            .into(),
    }
}
