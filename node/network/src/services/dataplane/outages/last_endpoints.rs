//! Finds the connections that should not be reset when a node becomes unreachable.
//!
//! Connections to or from an unreachable node are normally reset, so that their clients connect to
//! another endpoint. If a client has no other endpoint, a reset would not help, and would break a
//! connection that may still recover. This module does no I/O.
//!
//! A *server* here is the IP of the endpoint that a connection reached. Suppose that the server
//! X is on the unreachable node, that Service A has only X, and that Service B has X and a
//! reachable endpoint:
//!
//! ```text
//! a connection to X through A    is kept     X is A's last endpoint
//! a connection to X through B    is reset    B has another endpoint
//! a direct connection to X       is kept     its client may have found X through A
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use caravel_net::SERVICE_NAME_LABEL;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};

use crate::services::dataplane::conntrack::TcpFlow;
use crate::services::endpoints::{is_draining, is_ready};
use crate::services::{Catalog, Inputs, NodeProperties};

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
        machine: &NodeProperties,
    ) -> Self {
        // Group the endpoints by Service and IP family.
        let mut services = BTreeMap::<_, Vec<&Endpoint>>::new();
        for slice in slices {
            let labels = slice.metadata.labels.as_ref();
            let name = labels.and_then(|labels| labels.get(SERVICE_NAME_LABEL));
            if let Some(namespace) = &slice.metadata.namespace
                && let Some(name) = name
            {
                let endpoints = services.entry((namespace, name, &slice.address_type));
                endpoints
                    .or_default()
                    .extend(slice.endpoints.iter().flatten());
            }
        }
        let ip_of = |endpoint: &Endpoint| endpoint.addresses.first()?.parse::<IpAddr>().ok();
        let is_local = |endpoint: &Endpoint| endpoint.node_name.as_ref() == Some(&machine.node);
        let mut found = Self::default();
        for ((namespace, name, _), endpoints) in services {
            // The usable (ready or draining) endpoints that this node can reach.
            let mut reachable = BTreeSet::new();
            // The usable endpoints on other nodes.
            let mut remote = BTreeSet::new();
            // Those of `servers` that this Service lists, each with its endpoint.
            let mut listed_servers = Vec::new();
            for endpoint in endpoints {
                let Some(ip) = ip_of(endpoint) else { continue };
                if is_ready(endpoint) || is_draining(endpoint) {
                    if machine.reaches(endpoint) {
                        reachable.insert(ip);
                    }
                    if !is_local(endpoint) {
                        remote.insert(ip);
                    }
                }
                if servers.contains(&ip) {
                    listed_servers.push((ip, endpoint));
                }
            }
            for (server, endpoint) in listed_servers {
                // Find the endpoints that the client could use instead. A local server's client is
                // on the unreachable node, and so cannot use any endpoint on this node.
                let candidates = if is_local(endpoint) {
                    &remote
                } else {
                    &reachable
                };
                let has_no_alternative = candidates.iter().all(|ip| *ip == server);
                if has_no_alternative {
                    found.last.insert(server);
                } else {
                    let service = catalog.all.get(&format!("{namespace}/{name}"));
                    let cluster_ips = service.into_iter().flat_map(Inputs::cluster_ips);
                    found.replaceable.extend(cluster_ips.map(|ip| (ip, server)));
                }
            }
        }
        found
    }

    /// Whether the connection's server is its client's last endpoint. For a direct connection,
    /// whose Service is unknown, it is enough that the server is the last endpoint of any Service.
    pub fn contains(&self, flow: &TcpFlow) -> bool {
        let server = flow.reply.source.ip();
        let dialed = flow.original.destination.ip();
        self.last.contains(&server) && !self.replaceable.contains(&(dialed, server))
    }
}
