//! NodeRestriction admission: a node changes only its own objects, and only the fields that a
//! kubelet needs to change.
//!
//! Follows upstream's `plugin/pkg/admission/noderestriction`, with one rule for each resource. In
//! the response, a rule's error text appears after `is forbidden: `.

mod change;
mod claim;
mod node;
mod pod;
mod pod_certificate;
mod token;

use crate::authz::node_authorizer::NodeView;
use crate::authz::rbac::RbacView;
use crate::user::{NODE_PREFIX, NODES};
use change::Request;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::resource::v1::ResourceSlice;
use x509_parser::prelude::{FromDer as _, X509CertificationRequest};

pub use change::{Change, Operation};
pub use node::can_match_itself;

/// Checks one change. The `Request` has the change, and the name of the node that makes it.
type Rule = fn(&Request<'_>) -> Result<(), String>;

/// Group, resource and rule. Writes to other resources are left to authorization.
#[rustfmt::skip] // a table
const RULES: &[(&str, &str, Rule)] = &[
    ("", "pods", pod::admit),
    ("", "nodes", node::admit),
    ("", "persistentvolumeclaims", claim::admit),
    ("", "serviceaccounts", token::admit),
    ("coordination.k8s.io", "leases", lease),
    ("storage.k8s.io", "csinodes", csi_node),
    ("resource.k8s.io", "resourceslices", resource_slice),
    ("certificates.k8s.io", "certificatesigningrequests", signing_request),
    ("certificates.k8s.io", "podcertificaterequests", pod_certificate::admit),
];

/// Why a node may not make a change.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Denied(String);

pub fn admit<V: NodeView + RbacView>(change: &Change<'_>, view: &V) -> Result<(), Denied> {
    let user = change.user;
    if !user.in_group(NODES) {
        return Ok(());
    }
    let Some(node) = user.name.strip_prefix(NODE_PREFIX) else {
        return Ok(());
    };
    if node.is_empty() {
        return Err(Denied(format!(
            "could not determine node from user {:?}",
            user.name
        )));
    }
    let mut rules = RULES.iter();
    match rules.find(|(group, resource, _)| (*group, *resource) == (change.group, change.resource))
    {
        Some((.., rule)) => rule(&Request { node, change, view }).map_err(Denied),
        None => Ok(()),
    }
}

fn lease(request: &Request<'_>) -> Result<(), String> {
    if request.change.namespace != "kube-node-lease" {
        return Err("can only access leases in the \"kube-node-lease\" system namespace".into());
    }
    named_as_node(request, "node lease")
}

fn csi_node(request: &Request<'_>) -> Result<(), String> {
    named_as_node(request, "CSINode")
}

fn named_as_node(request: &Request<'_>, what: &str) -> Result<(), String> {
    if request.change.name == request.node {
        return Ok(());
    }
    Err(format!(
        "can only access {what} with the same name as the requesting node"
    ))
}

fn resource_slice(request: &Request<'_>) -> Result<(), String> {
    let (verb, slice): (_, &ResourceSlice) = match request.change.operation {
        Operation::Create => ("create", request.object()?),
        Operation::Update => ("update", request.old()?),
        Operation::Delete => ("delete", request.old()?),
    };
    if slice.spec.node_name.as_deref() == Some(request.node) {
        return Ok(());
    }
    Err(format!(
        "can only {verb} ResourceSlice with the same NodeName as the requesting node"
    ))
}

/// A node requests kubelet certificates only in its own name.
fn signing_request(request: &Request<'_>) -> Result<(), String> {
    const KUBELET_SIGNERS: [&str; 2] = [
        "kubernetes.io/kubelet-serving",
        "kubernetes.io/kube-apiserver-client-kubelet",
    ];
    if request.change.operation != Operation::Create {
        return Ok(());
    }
    let spec = &request.object::<CertificateSigningRequest>()?.spec;
    if !KUBELET_SIGNERS.contains(&spec.signer_name.as_str()) {
        return Ok(());
    }
    let (_, pem) = x509_parser::pem::parse_x509_pem(&spec.request.0)
        .map_err(|error| format!("unable to parse csr: {error}"))?;
    let (_, csr) = X509CertificationRequest::from_der(&pem.contents)
        .map_err(|error| format!("unable to parse csr: {error}"))?;
    let names = csr.certification_request_info.subject.iter_common_name();
    let own = request.change.user.name.as_str();
    let has_only_own_name = names.map(|name| name.as_str().ok()).eq([Some(own)]);
    if has_only_own_name {
        return Ok(());
    }
    Err(format!("can only create a node CSR with CN={own}"))
}

#[cfg(test)]
mod tests;
