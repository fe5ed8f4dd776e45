//! Decides whether `cluster-cidr`, `service-cidr` and `cluster-domain` may change, given the
//! existing nodes, Services and pods. It also computes the network settings that are sent to nodes.
//!
//! `Values` maps the names of cluster-wide settings to their values.

use super::Values;
use super::table::{self, CLUSTER_CIDR, DOMAIN, Kind, SERVICE_CIDR};
use crate::config::dns_ip;
use caravel_api::{Encoded, Kind as _, ObjectName};
use caravel_net::Cidrs;
use caravel_net::node::{POD_ENCRYPTION, pod_ranges};
use caravel_rpc::cluster::v1::ClusterConfig;
use caravel_store::{Change, Expect, Snapshot};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::networking::v1::ServiceCIDR;
use std::sync::Arc;

/// The network settings as the cluster's objects use them.
#[derive(Debug, Default)]
pub(super) struct Usage {
    /// The pod ranges of each node.
    pub nodes: Vec<(String, Cidrs)>,
    /// The ranges of the default ServiceCIDR.
    pub services: Vec<IpNet>,
    pub has_pods: bool,
    /// The value of `pod-encryption`, from its annotation on the default ServiceCIDR.
    pub encryption: Option<String>,
}

impl Usage {
    pub fn of(snapshot: &Snapshot) -> Self {
        let nodes = snapshot.all::<Node>(None).flatten();
        let nodes = nodes.filter_map(|node| node.metadata.name.clone().zip(pod_ranges(&node)));
        Self {
            nodes: nodes.collect(),
            services: service_ranges(snapshot),
            has_pods: snapshot.count(&Pod::resource_type().prefix(None)) > 0,
            encryption: encryption(snapshot),
        }
    }

    /// The nodes with a pod range outside the `cluster-cidr` of `values`.
    pub fn nodes_outside(&self, values: &Values) -> Vec<&(String, Cidrs)> {
        let cluster = ranges(values, CLUSTER_CIDR);
        let is_inside =
            |node_ranges: Cidrs| cluster.is_some_and(|cluster| covers(cluster, node_ranges));
        self.nodes
            .iter()
            .filter(|(_, node_ranges)| !is_inside(*node_ranges))
            .collect()
    }

    /// Measures how badly `values` fit the existing objects, as a sort key in which lower is
    /// better. The first part is whether they drop a Service range. The second is the number of
    /// nodes outside their `cluster-cidr`.
    pub fn misfit(&self, values: &Values) -> (bool, usize) {
        (
            !keeps_services(values, &self.services),
            self.nodes_outside(values).len(),
        )
    }

    /// Whether the existing objects keep working after a change from `old` to `new`.
    pub fn allows(&self, old: &Values, new: &Values) -> bool {
        let old = table::with_defaults(old);
        let is_same = |name: &str| old.get(name) == new.get(name);
        (is_same(CLUSTER_CIDR) || self.nodes_outside(new).is_empty())
            && (is_same(SERVICE_CIDR) || keeps_services(new, &self.services))
            && (is_same(DOMAIN) || self.allows_domain(new))
    }

    /// The domain may change only while there are no pods. A change back to `cluster.local` also
    /// requires that there are no nodes. Nodes ignore that value, because a server sends it too if
    /// the cluster has no stored domain.
    fn allows_domain(&self, new: &Values) -> bool {
        let is_default = new.get(DOMAIN).is_some_and(|name| name == "cluster.local");
        !self.has_pods && (self.nodes.is_empty() || !is_default)
    }
}

pub(super) fn for_node(
    values: &Values,
    snapshot: &Snapshot,
    name: Option<&str>,
) -> Option<ClusterConfig> {
    let node = name.and_then(|name| snapshot.get::<Node>(&ObjectName::cluster(name)).ok()?);
    node_config(
        values,
        node.as_deref().and_then(pod_ranges),
        &service_ranges(snapshot),
    )
}

/// Returns the settings for a node whose pod ranges are `node_ranges`, limited to the IP families
/// of those ranges. The node replaces its current settings only if the result is `authoritative`,
/// which means that the result fits the node's ranges and the existing Services. For the
/// `cluster-cidr` 10.52.0.0/16,fd00:42::/56:
///
/// ```text
/// the node's ranges    cluster CIDR that is sent    authoritative
/// none yet             both ranges                  yes
/// 10.52.1.0/24         10.52.0.0/16                 yes
/// 10.42.1.0/24         10.52.0.0/16                 no
/// ```
pub(super) fn node_config(
    values: &Values,
    node_ranges: Option<Cidrs>,
    services: &[IpNet],
) -> Option<ClusterConfig> {
    let is_in_nodes_families = |range: &IpNet| {
        node_ranges.is_none_or(|node_ranges| {
            node_ranges
                .families()
                .any(|family| family.has(range.addr()))
        })
    };
    let usable_ranges = |name| {
        let all = ranges(values, name)?;
        let usable: Vec<IpNet> = all.iter().filter(is_in_nodes_families).collect();
        Cidrs::new(&usable).ok()
    };
    let cluster_cidr = usable_ranges(CLUSTER_CIDR)?;
    let service_cidr = usable_ranges(SERVICE_CIDR)?;
    Some(ClusterConfig {
        cluster_cidr: cluster_cidr.to_string(),
        service_cidr: service_cidr.to_string(),
        dns_ip: dns_ip(service_cidr).to_string(),
        domain: table::with_defaults(values).remove(DOMAIN)?,
        servers: Vec::new(),
        network: Some(inherited_by_nodes(values)),
        authoritative: keeps_services(values, services)
            && node_ranges.is_none_or(|node_ranges| covers(cluster_cidr, node_ranges)),
    })
}

/// The settings that nodes inherit, as `NAME=VALUE` with spaces between them. Any change of this
/// text restarts every node's agent. The text therefore omits defaults. From the list `disable` it
/// includes only `dns`, the one item that concerns nodes. An example is
/// `pod-network=cni disable=dns`.
fn inherited_by_nodes(values: &Values) -> String {
    let changed = table::of_kind(Kind::Node).filter_map(|setting| {
        let value = setting.value(values);
        (value != setting.default()).then(|| format!("{}={value}", setting.name))
    });
    let mut settings = Vec::from_iter(changed);
    let disabled = values.get("disable");
    if disabled.is_some_and(|list| list.split(',').any(|component| component == "dns")) {
        settings.push("disable=dns".to_owned());
    }
    settings.join(" ")
}

/// The value of `pod-encryption`, which the cluster keeps in an annotation of the default
/// ServiceCIDR.
pub(super) fn encryption(snapshot: &Snapshot) -> Option<String> {
    let object = default_service_cidr(snapshot)?;
    object
        .metadata
        .annotations
        .as_ref()?
        .get(POD_ENCRYPTION)
        .cloned()
}

/// Returns the write that sets the `pod-encryption` annotation of the default ServiceCIDR to
/// `value`. Returns `None` if the annotation is absent or already has that value.
pub(super) fn switch_encryption(
    snapshot: &Snapshot,
    value: &str,
) -> anyhow::Result<Option<Change>> {
    let key = ServiceCIDR::resource_type().key("", "kubernetes");
    let differs = encryption(snapshot).is_some_and(|live| live != value);
    if !differs {
        return Ok(None);
    }
    let Some(entry) = snapshot.entry(&key) else {
        return Ok(None);
    };
    let mut object: serde_json::Value = serde_json::from_slice(&entry.json)?;
    object["metadata"]["annotations"][POD_ENCRYPTION] = value.into();
    Ok(Some(Change::Put {
        key,
        expect: Expect::At(entry.revision),
        object: Encoded::new(object.to_string())?,
    }))
}

fn default_service_cidr(snapshot: &Snapshot) -> Option<Arc<ServiceCIDR>> {
    snapshot.get(&ObjectName::cluster("kubernetes")).ok()?
}

fn service_ranges(snapshot: &Snapshot) -> Vec<IpNet> {
    let cidrs = default_service_cidr(snapshot).and_then(|object| object.spec.clone()?.cidrs);
    cidrs
        .iter()
        .flatten()
        .filter_map(|cidr| cidr.parse().ok())
        .collect()
}

fn ranges(values: &Values, name: &str) -> Option<Cidrs> {
    table::with_defaults(values).get(name)?.parse().ok()
}

fn covers(cluster: Cidrs, node_ranges: Cidrs) -> bool {
    node_ranges
        .iter()
        .all(|range| cluster.iter().any(|outer| outer.contains(&range)))
}

/// Whether the `service-cidr` of `values` keeps the ranges in use. It may add a second IP family.
fn keeps_services(values: &Values, used: &[IpNet]) -> bool {
    ranges(values, SERVICE_CIDR).is_some_and(|new| new.iter().collect::<Vec<_>>().starts_with(used))
}
