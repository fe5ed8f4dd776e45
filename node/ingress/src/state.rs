//! Everything that a request needs, as one value that is replaced whole: routes, their pods, and certificates.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use caravel_ingress_rules::{Backend, Port, Table};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use rustls::sign::CertifiedKey;
use tokio::sync::watch;

use crate::certificates::Certificates;

/// `None` until the cluster has been read once.
pub(crate) type Current = watch::Sender<Option<Arc<State>>>;

pub(crate) struct State {
    pub table: Arc<Table>,
    /// For each of the table's backends.
    pub upstreams: Vec<Arc<Upstream>>,
    pub counters: Arc<crate::traffic::Counters>,
    pub certificates: Certificates,
    /// Whether the class and an Ingress of it exist.
    pub is_needed: bool,
}

/// The pods behind one port of a Service.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Upstream {
    pub addresses: Vec<SocketAddr>,
    /// Whether they speak HTTP/2 without TLS.
    pub h2c: bool,
}

impl State {
    pub fn certificate(&self, host: &str) -> Option<Arc<CertifiedKey>> {
        let secret = self.table.secret(host).or(self.table.default_secret())?;
        self.certificates.get(secret).cloned()
    }
}

pub(crate) fn upstreams(
    table: &Table,
    services: &[Arc<Service>],
    slices: &[Arc<EndpointSlice>],
) -> Vec<Arc<Upstream>> {
    let mut behind = HashMap::<_, Vec<&EndpointSlice>>::new();
    for slice in slices {
        let labels = slice.metadata.labels.as_ref();
        let service = labels.and_then(|labels| labels.get("kubernetes.io/service-name"));
        let key = (slice.metadata.namespace.as_ref(), service);
        behind.entry(key).or_default().push(slice);
    }
    let services: HashMap<_, _> = (services.iter())
        .map(|it| {
            (
                (it.metadata.namespace.as_ref(), it.metadata.name.as_ref()),
                it,
            )
        })
        .collect();
    // Many paths may lead to one port.
    let mut known = HashMap::<_, Arc<Upstream>>::new();
    let each = table.backends.iter().map(|backend| {
        let key = (Some(&backend.ingress.namespace), Some(&backend.service));
        let resolve = || {
            let slices = behind.get(&key).map_or(&[][..], Vec::as_slice);
            upstream(backend, services.get(&key)?, slices)
        };
        let entry = known.entry((key, &backend.port));
        entry
            .or_insert_with(|| resolve().unwrap_or_default().into())
            .clone()
    });
    each.collect()
}

/// Ready pods, or if there are none, those that still serve while they terminate.
fn upstream(backend: &Backend, service: &Service, slices: &[&EndpointSlice]) -> Option<Upstream> {
    let ports = service.spec.as_ref()?.ports.iter().flatten();
    let mut ports = ports.filter(|port| port.protocol.as_deref().is_none_or(|it| it == "TCP"));
    let port = ports.find(|port| match &backend.port {
        Port::Number(number) => port.port == *number,
        Port::Name(name) => port.name.as_ref() == Some(name),
    })?;
    let name = port.name.as_deref().unwrap_or_default();
    let (mut ready, mut serving) = (Vec::new(), Vec::new());
    // A dual-stack Service has each pod twice.
    let family = caravel_net::balancer::families(service)[0];
    for slice in slices.iter().filter(|it| it.address_type == family.name()) {
        let mut ports = slice.ports.iter().flatten();
        let number = ports.find(|it| it.name.as_deref().unwrap_or_default() == name);
        let Some(number) = number.and_then(|it| u16::try_from(it.port?).ok()) else {
            continue;
        };
        for endpoint in slice.endpoints.iter().flatten() {
            let ip = endpoint.addresses.first().and_then(|ip| ip.parse().ok());
            let address = ip
                .filter(is_reachable)
                .map(|ip| SocketAddr::new(ip, number));
            let conditions = endpoint.conditions.clone().unwrap_or_default();
            if conditions.ready != Some(false) {
                ready.extend(address);
            } else if conditions.serving == Some(true) {
                serving.extend(address);
            }
        }
    }
    let mut addresses = if ready.is_empty() { serving } else { ready };
    addresses.sort_unstable();
    addresses.dedup();
    let h2c = matches!(
        port.app_protocol.as_deref(),
        Some("kubernetes.io/h2c" | "h2c" | "grpc")
    );
    Some(Upstream { addresses, h2c })
}

/// The proxy runs in the node's network, whose loopback and link-local services must stay private.
fn is_reachable(ip: &IpAddr) -> bool {
    let is_link_local = match ip.to_canonical() {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !is_link_local && !ip.to_canonical().is_loopback() && !ip.to_canonical().is_unspecified()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn ready_pods_come_before_terminating_ones() {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let ingress = json!({"metadata": {"namespace": "a"}, "spec": {"ingressClassName": "caravel", "defaultBackend": backend}});
        let table = Table::build([&from_value(ingress).unwrap()]);
        let service = json!({"metadata": {"namespace": "a", "name": "web"}, "spec": {"ports": [{"name": "http", "port": 80}]}});
        let services = [Arc::new(from_value(service).unwrap())];
        // The slice's namespace; the address, readiness and serving of each endpoint; what is used.
        for (namespace, endpoints, expected) in [
            (
                "a",
                [("10.0.0.1", true, true), ("10.0.0.2", false, true)],
                "[10.0.0.1:8080]",
            ),
            (
                "a",
                [("10.0.0.1", false, false), ("10.0.0.2", false, true)],
                "[10.0.0.2:8080]",
            ),
            (
                "a",
                [("127.0.0.1", true, true), ("169.254.0.1", true, true)],
                "[]",
            ),
            (
                "b",
                [("10.0.0.1", true, true), ("10.0.0.2", true, true)],
                "[]",
            ),
        ] {
            let endpoints = endpoints.map(|(ip, ready, serving)| json!({"addresses": [ip], "conditions": {"ready": ready, "serving": serving}}));
            let slice = json!({"metadata": {"namespace": namespace, "labels": {"kubernetes.io/service-name": "web"}},
                "addressType": "IPv4", "ports": [{"name": "other", "port": 1}, {"name": "http", "port": 8080}], "endpoints": endpoints});
            let found = upstreams(&table, &services, &[Arc::new(from_value(slice).unwrap())]);
            assert_eq!(format!("{:?}", found[0].addresses), expected);
        }
    }
}
