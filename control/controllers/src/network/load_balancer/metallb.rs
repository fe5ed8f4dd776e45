//! Detects whether MetalLB serves a LoadBalancer Service that has no `loadBalancerClass`. With
//! that, the built-in load balancer can hand the Service over to MetalLB, and take it back.
//!
//! MetalLB can serve only while an IPAddressPool exists. A Service keeps the addresses from the
//! built-in load balancer until MetalLB has assigned others.

use caravel_api::Key;
use caravel_api::storage::annotation;
use caravel_store::Entry;
use k8s_openapi::api::core::v1::Service;
use serde_json::Value;

use crate::cluster::Cluster;

pub(super) const POOL_CRD: &str = "ipaddresspools.metallb.io";
/// MetalLB writes one of these annotations with each address, and leaves the annotation and the
/// address behind when MetalLB is uninstalled.
pub(super) const ALLOCATED: [&str; 2] = [
    "metallb.io/ip-allocated-from-pool",
    "metallb.universe.tf/ip-allocated-from-pool",
];

pub(super) fn is_pool(key: &Key) -> bool {
    key.kind_prefix().ends_with("/metallb.io/ipaddresspools/")
}

pub(super) fn has_pool(cluster: &Cluster) -> bool {
    let catalog = cluster.catalog();
    let mut kinds = catalog.stored();
    kinds.any(|kind| {
        kind.group == "metallb.io"
            && kind.plural == "ipaddresspools"
            && cluster.count_of(kind, None) > 0
    })
}

pub(super) fn has_assigned(service: &Service) -> bool {
    ALLOCATED
        .iter()
        .any(|key| annotation(&service.metadata, key).is_some())
}

/// Whether a third controller, which is neither MetalLB nor the built-in load balancer, wrote the
/// Service's addresses. MetalLB's annotation is then a leftover.
pub(super) fn has_third_party_addresses(service: &Entry) -> bool {
    let object: Value = serde_json::from_slice(&service.json).unwrap_or_default();
    let entries = object["metadata"]["managedFields"].as_array();
    entries.into_iter().flatten().any(|entry| {
        let manager = entry["manager"].as_str().unwrap_or_default();
        let fields = &entry["fieldsV1"];
        let annotations = &fields["f:metadata"]["f:annotations"];
        let owns = |key: &&str| annotations[format!("f:{key}")].is_object();
        // `controller` is the name of MetalLB's program.
        let is_metallb = manager == "controller" || ALLOCATED.iter().any(owns);
        // The built-in load balancer writes as `kube-controller-manager`.
        let is_third =
            !is_metallb && manager != "kube-controller-manager" && !manager.starts_with("kubectl");
        is_third && fields["f:status"]["f:loadBalancer"]["f:ingress"].is_object()
    })
}
