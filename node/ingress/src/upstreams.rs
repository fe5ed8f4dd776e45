//! The pod addresses behind each backend of the route table. A changed Service or EndpointSlice replaces only its own.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_endpoints::ServiceIndex;
use caravel_ingress_rules::{Backend, Port, Table};
use parking_lot::RwLock;

/// The pods behind one port of a Service.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Upstream {
    pub addresses: Vec<SocketAddr>,
    /// Whether they speak HTTP/2 without TLS.
    pub h2c: bool,
}

/// Shared by all paths that route to one port of a Service, and by successive tables.
type Slot = Arc<RwLock<Arc<Upstream>>>;

#[derive(Default)]
pub(crate) struct Upstreams {
    by_service: HashMap<ObjectName, HashMap<Port, Slot>>,
    /// For each of the table's backends.
    of_backends: Vec<Slot>,
}

impl Upstreams {
    pub fn of(&self, backend: &Backend) -> Arc<Upstream> {
        self.of_backends[backend.index].read().clone()
    }

    /// Those of a new table. Only the ports that the last one lacked are resolved.
    pub fn carried_to(&self, table: &Table, index: &ServiceIndex) -> Self {
        let mut new = Self::default();
        for backend in &table.backends {
            let service = ObjectName::new(&backend.ingress.namespace, &backend.service);
            let old = self
                .by_service
                .get(&service)
                .and_then(|ports| ports.get(&backend.port));
            let resolve = || Arc::new(RwLock::new(resolve(index, &service, &backend.port)));
            let ports = new.by_service.entry(service.clone()).or_default();
            let slot = ports.entry(backend.port.clone());
            let slot = slot.or_insert_with(|| old.cloned().unwrap_or_else(resolve));
            new.of_backends.push(slot.clone());
        }
        new
    }

    /// Resolves the Services that have changed since the last call.
    pub fn update(&self, index: &mut ServiceIndex) {
        for service in index.take_changed() {
            for (port, slot) in self.by_service.get(&service).into_iter().flatten() {
                let upstream = resolve(index, &service, port);
                *slot.write() = upstream;
            }
        }
    }
}

fn resolve(index: &ServiceIndex, service: &ObjectName, port: &Port) -> Arc<Upstream> {
    Arc::new(upstream(index, service, port).unwrap_or_default())
}

/// Ready pods, or if there are none, those that still serve while they terminate.
fn upstream(index: &ServiceIndex, service_name: &ObjectName, wanted: &Port) -> Option<Upstream> {
    let service = index.service(service_name)?;
    let ports = service.spec.as_ref()?.ports.iter().flatten();
    let mut ports = ports.filter(|port| port.protocol.as_deref().is_none_or(|it| it == "TCP"));
    let port = ports.find(|port| match wanted {
        Port::Number(number) => port.port == *number,
        Port::Name(name) => port.name.as_ref() == Some(name),
    })?;
    let name = port.name.as_deref().unwrap_or_default();
    let (mut ready, mut serving) = (Vec::new(), Vec::new());
    // A dual-stack Service has each pod twice.
    let family = caravel_net::balancer::families(service)[0];
    for slice in index
        .slices(service_name)
        .filter(|it| it.address_type == family.name())
    {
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
    use caravel_endpoints::Update;
    use kube::runtime::watcher::Event;
    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};
    use serde_json::{Value, from_value, json};

    #[test]
    fn ready_pods_come_before_terminating_ones() {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let ingress = json!({"metadata": {"namespace": "a"}, "spec": {"ingressClassName": "caravel", "defaultBackend": backend}});
        let table = Table::build([&from_value(ingress).unwrap()]);
        let service = json!({"metadata": {"namespace": "a", "name": "web"}, "spec": {"ports": [{"name": "http", "port": 80}]}});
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
            let mut index = ServiceIndex::default();
            apply(&mut index, service.clone(), true);
            apply(&mut index, slice, true);
            let found = Upstreams::default().carried_to(&table, &index);
            assert_eq!(
                format!("{:?}", found.of(&table.backends[0]).addresses),
                expected
            );
        }
    }

    /// Creates, changes or deletes a Service or a slice.
    fn apply(index: &mut ServiceIndex, object: Value, exists: bool) {
        fn event<K>(object: K, exists: bool) -> Box<Event<K>> {
            Box::new(if exists {
                Event::Apply(object)
            } else {
                Event::Delete(object)
            })
        }
        index.apply(match object.get("spec") {
            Some(_) => Update::Service(event(from_value(object).unwrap(), exists)),
            None => Update::Slice(event(from_value(object).unwrap(), exists)),
        });
    }

    fn service(number: u32, port: u32) -> Value {
        json!({"metadata": {"namespace": "a", "name": format!("s{number}")}, "spec": {"ports": [{"port": port}]}})
    }

    fn slice(number: u32, service: u32, host: u32) -> Value {
        let labels = json!({"kubernetes.io/service-name": format!("s{service}")});
        json!({"metadata": {"namespace": "a", "name": format!("e{number}"), "labels": labels}, "addressType": "IPv4",
            "ports": [{"port": 8080}], "endpoints": [{"addresses": [format!("10.0.0.{host}")]}]})
    }

    /// One route to each Service and port.
    fn table(backends: impl Iterator<Item = (u32, u32)>) -> Table {
        let paths = backends.enumerate().map(|(path, (service, port))| {
            let backend =
                json!({"service": {"name": format!("s{service}"), "port": {"number": port}}});
            json!({"path": format!("/{path}"), "pathType": "Exact", "backend": backend})
        });
        let spec = json!({"ingressClassName": "caravel", "rules": [{"http": {"paths": Vec::from_iter(paths)}}]});
        Table::build([&from_value(json!({"metadata": {"namespace": "a"}, "spec": spec})).unwrap()])
    }

    #[test]
    fn changes_lead_to_the_upstreams_that_a_rebuild_gives() {
        let mut random = StdRng::seed_from_u64(1);
        let mut draw = |below: u32| random.random_range(0..below);
        let mut index = ServiceIndex::default();
        let mut routes = Table::default();
        let mut upstreams = Upstreams::default();
        for step in 0..3000 {
            match draw(8) {
                0 => {
                    routes = table((0..5).map(|_| (draw(4), 80 + draw(2))));
                    upstreams = upstreams.carried_to(&routes, &index);
                }
                1..4 => apply(&mut index, service(draw(4), 80 + draw(2)), draw(4) > 0),
                _ => apply(&mut index, slice(draw(6), draw(4), draw(9)), draw(4) > 0),
            }
            if draw(2) == 0 {
                upstreams.update(&mut index);
                let rebuilt = Upstreams::default().carried_to(&routes, &index);
                for backend in &routes.backends {
                    assert_eq!(upstreams.of(backend), rebuilt.of(backend), "step {step}");
                }
            }
        }
    }

    #[test]
    fn a_changed_slice_resolves_one_upstream_however_many_there_are() {
        for count in [2, 2000] {
            let mut index = ServiceIndex::default();
            for number in 0..count {
                apply(&mut index, service(number, 80), true);
                apply(&mut index, slice(number, number, 1), true);
            }
            index.take_changed();
            let routes = table((0..count).map(|number| (number, 80)));
            let upstreams = Upstreams::default().carried_to(&routes, &index);
            let before =
                Vec::from_iter(routes.backends.iter().map(|backend| upstreams.of(backend)));
            apply(&mut index, slice(1, 1, 2), true);
            let upstreams = upstreams.carried_to(&routes, &index);
            upstreams.update(&mut index);
            let pairs = routes.backends.iter().zip(&before);
            let resolved = pairs.filter(|(backend, old)| !Arc::ptr_eq(&upstreams.of(backend), old));
            assert_eq!(resolved.count(), 1);
        }
    }
}
