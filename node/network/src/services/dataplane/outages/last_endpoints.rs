//! Finds the connections that should not be reset when a node becomes unreachable.
//!
//! Connections to or from an unreachable node are normally reset, so that their clients connect to
//! another endpoint. If a client has no other endpoint, a reset would not help, and would break a
//! connection that may still recover. This module does no I/O.
//!
//! A *server* here is the IP of the endpoint that a connection reached.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use caravel_net::SERVICE_NAME_LABEL;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};

use crate::services::dataplane::conntrack::TcpFlow;
use crate::services::endpoints::{is_draining, is_ready};
use crate::services::{Catalog, Inputs, Machine};

#[derive(Default)]
pub(in crate::services) struct LastEndpoints {
    /// The servers that are the only usable endpoint of at least one Service.
    last: BTreeSet<IpAddr>,
    /// Pairs of a cluster IP and a server, where the Service with that cluster IP has a usable
    /// endpoint other than the server.
    replaceable: BTreeSet<(IpAddr, IpAddr)>,
}

impl LastEndpoints {
    /// Examines the Services that list one of `servers`. `slices` includes the EndpointSlices of
    /// headless Services. `catalog` provides the Services' cluster IPs, and `machine` describes
    /// this node and knows which nodes are unreachable.
    pub fn new(
        servers: &BTreeSet<IpAddr>,
        slices: &[Arc<EndpointSlice>],
        catalog: &Catalog,
        machine: &Machine,
    ) -> Self {
        let mut services = BTreeMap::<_, Vec<&Endpoint>>::new();
        for slice in slices {
            let labels = slice.metadata.labels.as_ref();
            let name = labels.and_then(|labels| labels.get(SERVICE_NAME_LABEL));
            if let Some((namespace, name)) = slice.metadata.namespace.as_ref().zip(name) {
                let endpoints = services.entry((namespace, name, &slice.address_type));
                endpoints
                    .or_default()
                    .extend(slice.endpoints.iter().flatten());
            }
        }
        let ip = |endpoint: &Endpoint| endpoint.addresses.first()?.parse::<IpAddr>().ok();
        let is_local = |endpoint: &Endpoint| endpoint.node_name.as_ref() == Some(&machine.node);
        let mut found = Self::default();
        for ((namespace, name, _), endpoints) in services {
            // Of the usable (ready or draining) endpoints, `reachable` has those that this node can
            // reach, and `remote` has those on other nodes. `listed` has the Service's endpoints
            // that are among `servers`, each with whether it is on this node.
            let mut reachable = BTreeSet::new();
            let mut remote = BTreeSet::new();
            let mut listed = Vec::new();
            for endpoint in endpoints {
                let Some(ip) = ip(endpoint) else { continue };
                if is_ready(endpoint) || is_draining(endpoint) {
                    reachable.extend(machine.reaches(endpoint).then_some(ip));
                    remote.extend((!is_local(endpoint)).then_some(ip));
                }
                listed.extend(servers.contains(&ip).then(|| (ip, is_local(endpoint))));
            }
            for (server, is_here) in listed {
                // If the server is on this node, the client is on the unreachable node. The client
                // cannot reach this node either, so it needs an endpoint on another node.
                let others = if is_here { &remote } else { &reachable };
                if others.iter().all(|other| *other == server) {
                    found.last.insert(server);
                } else {
                    let inputs = catalog.all.get(&format!("{namespace}/{name}"));
                    let cluster_ips = inputs.into_iter().flat_map(Inputs::cluster_ips);
                    found.replaceable.extend(cluster_ips.map(|ip| (ip, server)));
                }
            }
        }
        found
    }

    /// Whether the connection's server is its client's last endpoint. If the client did not connect
    /// to a cluster IP, the connection's Service is unknown. The result is then true if the server
    /// is the last endpoint of any Service.
    pub fn contains(&self, flow: &TcpFlow) -> bool {
        let server = flow.reply.source.ip();
        let dialed = flow.original.destination.ip();
        self.last.contains(&server) && !self.replaceable.contains(&(dialed, server))
    }
}
