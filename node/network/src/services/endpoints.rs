//! What the rules are made from, and which endpoints of a service port take traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// A pod's port that is opened on the machine itself.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// Only on this address of the machine; all of them if none.
    pub host_ip: Option<Ipv4Addr>,
    /// On the machine.
    pub host_port: u16,
    /// The pod.
    pub pod_ip: Ipv4Addr,
    /// In the pod.
    pub container_port: u16,
}

/// The part of the cluster that this machine's rules depend on.
#[derive(Debug, Clone)]
pub struct ServiceSet {
    /// All Services.
    pub services: Vec<Arc<Service>>,
    /// All EndpointSlices.
    pub slices: Vec<Arc<EndpointSlice>>,
    /// Ports of this machine's pods.
    pub host_ports: Vec<HostPort>,
    /// This node, for endpoints and policies that are local.
    pub node: String,
    /// Its zone, for Services that prefer endpoints nearby.
    pub zone: Option<String>,
    /// The ranges that cluster IPs are taken from.
    pub ranges: BTreeSet<Ipv4Net>,
    /// Range of all pods of the cluster.
    pub cluster_cidr: Ipv4Net,
    /// Address of the DNS Service, which this machine answers itself and never translates.
    pub dns_ip: Ipv4Addr,
    /// This machine's own way to the API servers, behind `default/kubernetes` instead of the servers themselves, of which one may
    /// just have died.
    pub api: SocketAddrV4,
}

/// What a Service's `healthCheckNodePort` tells.
#[derive(Debug, Clone)]
pub struct HealthCheck {
    pub namespace: String,
    pub name: String,
    /// Ready endpoints on this node.
    pub ready: usize,
}

impl ServiceSet {
    /// By port.
    pub fn health_checks(&self) -> BTreeMap<u16, HealthCheck> {
        let check = |service: &Arc<Service>| {
            let port = u16::try_from(service.spec.as_ref()?.health_check_node_port?)
                .ok()
                .filter(|port| *port > 0)?;
            let (namespace, name) = (
                service.metadata.namespace.clone()?,
                service.metadata.name.clone()?,
            );
            let own = self
                .slices
                .iter()
                .filter(|slice| owner(slice) == Some((&namespace, &name)));
            let here = own
                .flat_map(|slice| slice.endpoints.iter().flatten())
                .filter(|one| one.node_name.as_ref() == Some(&self.node));
            let ready = here
                .filter(|one| one.conditions.as_ref().and_then(|said| said.ready) != Some(false))
                .count();
            Some((
                port,
                HealthCheck {
                    namespace,
                    name,
                    ready,
                },
            ))
        };
        let proxied = self.services.iter().filter(|it| is_proxied(&it.metadata));
        proxied.filter_map(check).collect()
    }

    /// Who takes the traffic of a port of this Service.
    pub(crate) fn behind(
        &self,
        (namespace, name): (&str, &str),
        slices: &[&EndpointSlice],
        port: &str,
        protocol: &str,
    ) -> Vec<Endpoint> {
        if (namespace, name, port) == ("default", "kubernetes", "https") {
            return vec![Endpoint {
                ip: *self.api.ip(),
                port: self.api.port(),
                local: true,
                same_zone: true,
                ready: true,
            }];
        }
        serving(slices, port, protocol, self)
    }
}

/// One endpoint of a service port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Endpoint {
    pub ip: Ipv4Addr,
    pub port: u16,
    pub local: bool,
    pub same_zone: bool,
    /// Otherwise it is ending, and still serves.
    pub ready: bool,
}

/// The endpoints of the named port that are ready, or still serve while they end.
pub(crate) fn serving(
    slices: &[&EndpointSlice],
    port: &str,
    protocol: &str,
    cluster: &ServiceSet,
) -> Vec<Endpoint> {
    let mut chosen = Vec::new();
    for slice in slices.iter().filter(|s| s.address_type == "IPv4") {
        let wanted = slice.ports.iter().flatten().find(|p| {
            p.name.as_deref().unwrap_or("") == port
                && p.protocol.as_deref().unwrap_or("TCP") == protocol
        });
        let Some(number) = wanted
            .and_then(|p| p.port)
            .and_then(|p| u16::try_from(p).ok())
        else {
            continue;
        };
        for endpoint in slice.endpoints.iter().flatten() {
            let Some(ip) = endpoint.addresses.first().and_then(|a| a.parse().ok()) else {
                continue;
            };
            let conditions = endpoint.conditions.as_ref();
            let said =
                |f: fn(&k8s_openapi::api::discovery::v1::EndpointConditions) -> Option<bool>| {
                    conditions.and_then(f)
                };
            let one = Endpoint {
                ip,
                port: number,
                local: endpoint.node_name.as_deref() == Some(&cluster.node),
                same_zone: cluster.zone.is_some() && endpoint.zone == cluster.zone,
                ready: said(|c| c.ready).unwrap_or(true),
            };
            if one.ready
                || said(|c| c.serving) == Some(true) && said(|c| c.terminating) == Some(true)
            {
                chosen.push(one);
            }
        }
    }

    chosen.sort();
    chosen.dedup();
    chosen
}

fn has_label(meta: &ObjectMeta, key: &str) -> bool {
    meta.labels
        .as_ref()
        .is_some_and(|all| all.contains_key(key))
}

/// False for a Service that names another proxy.
pub(crate) fn is_proxied(service: &ObjectMeta) -> bool {
    !has_label(service, "service.kubernetes.io/service-proxy-name")
}

/// Namespace and name of the slice's Service. `None` for a slice that is marked as headless, which no proxy routes to.
pub(crate) fn owner(slice: &EndpointSlice) -> Option<(&str, &str)> {
    let meta =
        Some(&slice.metadata).filter(|it| !has_label(it, "service.kubernetes.io/headless"))?;
    Some((
        meta.namespace.as_ref()?,
        meta.labels.as_ref()?.get("kubernetes.io/service-name")?,
    ))
}

/// Who takes the traffic. The policy `Local` is a rule; readiness, then `trafficDistribution`, only choose among those it leaves.
pub(crate) fn choose<'a>(
    all: &'a [Endpoint],
    only_local: bool,
    distribution: Option<&str>,
) -> Vec<&'a Endpoint> {
    let rank = |one: &Endpoint| {
        (
            one.ready,
            one.local && distribution == Some("PreferSameNode"),
            one.same_zone && distribution.is_some(),
        )
    };
    let allowed = all.iter().filter(|one| one.local || !only_local);
    let best = allowed.clone().map(rank).max();
    allowed.filter(|one| Some(rank(one)) == best).collect()
}
