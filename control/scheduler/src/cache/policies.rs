//! Decides whether a pod depends on Caravel's enforcement of NetworkPolicies, which a *stock*
//! (upstream) kubelet lacks.

use caravel_api::storage::annotation;
use caravel_api::{Kind, ObjectMetaExt, ObjectName, Selector};
use caravel_store::Snapshot;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::{NetworkPolicy, ServiceCIDR};

use crate::cache::cluster::Cluster;

/// Whether the cluster has a stock kubelet, and a policy that Caravel enforces selects the pod. The
/// policies are read last, so that they cost nothing in a cluster without such a node.
pub fn must_avoid_stock_kubelets(pod: &Pod, objects: &Snapshot, cluster: &Cluster) -> bool {
    let namespace = Some(pod.metadata.namespace());
    // Policies do not apply to a pod on the host network.
    let is_on_host = pod
        .spec
        .as_ref()
        .is_some_and(|spec| spec.host_network == Some(true));
    let mut stored = objects.list(&NetworkPolicy::resource_type().prefix(namespace));
    if is_on_host
        || stored.next().is_none()
        || !cluster.nodes().any(|node| node.is_stock_kubelet)
        || is_enforcement_disabled(objects)
    {
        return false;
    }
    let labels = pod.metadata.labels.clone().unwrap_or_default();
    let selects = |policy: &NetworkPolicy| {
        let selector = policy
            .spec
            .as_ref()
            .and_then(|spec| spec.pod_selector.as_ref());
        selector.is_none()
            || Selector::from_label_selector(selector).is_ok_and(|pods| pods.matches(&labels))
    };
    // Nodes apply an unreadable policy to its whole namespace.
    let mut policies = objects.all::<NetworkPolicy>(namespace);
    policies.any(|policy| policy.ok().is_none_or(|policy| selects(&policy)))
}

/// Whether the cluster leaves policies to a CNI plugin, which runs on stock kubelets too.
fn is_enforcement_disabled(objects: &Snapshot) -> bool {
    let Ok(Some(ranges)) = objects.get::<ServiceCIDR>(&ObjectName::cluster("kubernetes")) else {
        return false;
    };
    let settings = annotation(&ranges.metadata, caravel_rpc::NODE_NETWORK).unwrap_or_default();
    settings
        .split(' ')
        .any(|setting| setting == "disable-network-policy=true")
}
