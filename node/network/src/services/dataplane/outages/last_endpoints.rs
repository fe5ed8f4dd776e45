//! Finds the connections with an unreachable node that should not be reset, because their client
//! has no other endpoint to connect to. A reset would not help such a client, and would break a
//! connection that may still recover. Pure.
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
    /// Pairs of a cluster IP and a server, where the Service with that cluster IP has another
    /// endpoint.
    replaceable: BTreeSet<(IpAddr, IpAddr)>,
}

impl LastEndpoints {
    /// Examines the Services that list one of `servers`. `slices` include those of headless Services.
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
                // If the server is on this node, the client is on the unreachable one. From there
                // this node is unreachable too, so the client needs an endpoint elsewhere.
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
    /// to a cluster IP, its Service is unknown, and it is enough that the server is the last
    /// endpoint of any Service.
    pub fn contains(&self, flow: &TcpFlow) -> bool {
        let server = flow.reply.source.ip();
        let dialed = flow.original.destination.ip();
        self.last.contains(&server) && !self.replaceable.contains(&(dialed, server))
    }
}
