//! Indexes EndpointSlices by their Service, and tracks which Services have changed.
//!
//! The caller passes watch events to [`ServiceIndex::apply`]. It then calls `take_changed`, and
//! reads only those Services again, with `service` and `slices`.
//!
//! The index also knows how this node reaches an endpoint: whether the endpoint's node responds
//! (`reaches`), and at which IP (`address`). A change to either marks the Service as changed too.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use caravel_api::ObjectName;
use caravel_net::node::{DNS_METRICS_PORT, DNS_PORT};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use kube::runtime::watcher::Event;

use crate::cache::{Cache, Change, name_of};
use crate::trim::{PortBudget, Trim};
use crate::update::Update;

/// Replacements for endpoint addresses, as node name -> internal IP -> bridge address. In a cluster
/// that encrypts pod traffic, some nodes' internal IPs are not routed through WireGuard. An
/// endpoint with such an IP is reached at the address of that node's pod bridge instead. For
/// example, a host-network endpoint at 192.168.1.2 may be reached at its node's 10.42.1.1.
pub type BridgeAddresses = BTreeMap<String, BTreeMap<IpAddr, IpAddr>>;

#[derive(Default)]
pub struct ServiceIndex {
    services: Cache<Service>,
    slices: Cache<EndpointSlice>,
    /// The number of cached ports per namespace, which is limited to bound the memory use.
    service_ports: PortBudget,
    slice_ports: PortBudget,
    /// The names of each Service's slices. The Service itself need not exist.
    slice_names: HashMap<ObjectName, BTreeSet<ObjectName>>,
    changed: BTreeSet<ObjectName>,
    bridge_addresses: BridgeAddresses,
    unreachable_nodes: BTreeSet<String>,
}

impl ServiceIndex {
    /// Whether both Services and EndpointSlices have been listed once.
    pub fn is_listed(&self) -> bool {
        self.services.is_listed() && self.slices.is_listed()
    }

    pub fn service(&self, name: &ObjectName) -> Option<&Service> {
        self.services.get(name)
    }

    /// Returns the Service's slices, sorted by name.
    pub fn slices(&self, service: &ObjectName) -> impl Iterator<Item = &EndpointSlice> + use<'_> {
        let names = self.slice_names.get(service).into_iter().flatten();
        names.filter_map(|name| self.slices.get(name))
    }

    /// Returns the address at which this node reaches a port of the endpoint. Returns `None` for a
    /// DNS port on a bridge address, where cluster DNS would answer instead of the endpoint.
    pub fn address(&self, endpoint: &Endpoint, port: u16) -> Option<IpAddr> {
        let listed: IpAddr = endpoint.addresses.first()?.parse().ok()?;
        let is_dns_port = [DNS_PORT, DNS_METRICS_PORT].contains(&port);
        let reached_at = bridged_address(&self.bridge_addresses, endpoint)?;
        let is_bridge_address = reached_at != listed;
        if is_bridge_address && is_dns_port {
            return None;
        }
        Some(reached_at)
    }

    /// Replaces the bridge addresses. A Service counts as changed if one of its endpoints gets
    /// another [address](Self::address).
    pub fn set_bridge_addresses(&mut self, new: BridgeAddresses) {
        let old = &self.bridge_addresses;
        let moved = self.slices.iter().filter(|slice| {
            let mut endpoints = slice.endpoints.iter().flatten();
            endpoints
                .any(|endpoint| bridged_address(old, endpoint) != bridged_address(&new, endpoint))
        });
        self.changed.extend(moved.filter_map(service_of));
        self.bridge_addresses = new;
    }

    /// False if the endpoint's node no longer answers this node's probes.
    pub fn reaches(&self, endpoint: &Endpoint) -> bool {
        !is_on(&self.unreachable_nodes, endpoint)
    }

    pub fn set_unreachable_nodes(&mut self, new: BTreeSet<String>) {
        // These nodes have become reachable or unreachable.
        let flipped: BTreeSet<String> = self
            .unreachable_nodes
            .symmetric_difference(&new)
            .cloned()
            .collect();
        let affected = self.slices.iter().filter(|slice| {
            let mut endpoints = slice.endpoints.iter().flatten();
            endpoints.any(|endpoint| is_on(&flipped, endpoint))
        });
        self.changed.extend(affected.filter_map(service_of));
        self.unreachable_nodes = new;
    }

    /// The Services that were created, changed or deleted since the last call. A change to one of a
    /// Service's slices counts as a change to the Service.
    pub fn take_changed(&mut self) -> BTreeSet<ObjectName> {
        std::mem::take(&mut self.changed)
    }

    pub fn apply(&mut self, update: Update) {
        match update {
            Update::Node(_) => {}
            Update::Service(event) => {
                let changes = apply_trimmed(&mut self.services, &mut self.service_ports, *event);
                self.changed
                    .extend(changes.into_iter().map(|change| change.name));
            }
            Update::Slice(event) => {
                for change in apply_trimmed(&mut self.slices, &mut self.slice_ports, *event) {
                    // A slice can move to another Service, so unlink the old version first.
                    if let Some(service) = change.old.as_deref().and_then(service_of) {
                        self.unlink(service, &change.name);
                    }
                    if let Some(service) = change.new.as_deref().and_then(service_of) {
                        self.link(service, change.name);
                    }
                }
            }
        }
    }

    fn link(&mut self, service: ObjectName, slice: ObjectName) {
        self.changed.insert(service.clone());
        self.slice_names.entry(service).or_default().insert(slice);
    }

    fn unlink(&mut self, service: ObjectName, slice: &ObjectName) {
        if let Some(names) = self.slice_names.get_mut(&service) {
            names.remove(slice);
            if names.is_empty() {
                self.slice_names.remove(&service);
            }
        }
        self.changed.insert(service);
    }
}

fn is_on(nodes: &BTreeSet<String>, endpoint: &Endpoint) -> bool {
    let node = endpoint.node_name.as_ref();
    node.is_some_and(|node| nodes.contains(node))
}

/// Returns the endpoint's first IP, or the bridge address that replaces it.
fn bridged_address(bridges: &BridgeAddresses, endpoint: &Endpoint) -> Option<IpAddr> {
    let ip: IpAddr = endpoint.addresses.first()?.parse().ok()?;
    let node = endpoint.node_name.as_ref();
    let bridge = node.and_then(|node| bridges.get(node)?.get(&ip));
    Some(bridge.copied().unwrap_or(ip))
}

/// Applies a watch event to the cache. The object is first *trimmed*: it loses its unused fields,
/// and the ports that exceed its namespace's budget.
fn apply_trimmed<K: Trim + PartialEq>(
    cache: &mut Cache<K>,
    budget: &mut PortBudget,
    mut event: Event<K>,
) -> Vec<Change<K>> {
    if let Event::Apply(object) | Event::InitApply(object) = &mut event {
        let name = name_of(object);
        let cached_ports = cache.get(&name).map_or(0, K::ports);
        let max_ports = budget.allowance(&name.namespace, cached_ports);
        if object.ports() > max_ports {
            tracing::warn!(object = %name, kept = max_ports, "the namespace has too many Service ports");
        }
        object.trim(max_ports);
    }
    let changes = cache.apply(event);
    changes.iter().for_each(|change| budget.count(change));
    changes
}

fn service_of(slice: &EndpointSlice) -> Option<ObjectName> {
    let name = slice
        .metadata
        .labels
        .as_ref()?
        .get(caravel_net::SERVICE_NAME_LABEL)?;
    Some(ObjectName::new(slice.metadata.namespace.as_ref()?, name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    fn slice(name: &str, service: &str) -> EndpointSlice {
        let labels = json!({"kubernetes.io/service-name": service});
        from_value(json!({"metadata": {"namespace": "a", "name": name, "labels": labels}, "addressType": "IPv4"})).unwrap()
    }

    #[test]
    fn a_bridge_address_replaces_only_its_own_nodes_address() {
        let mut index = ServiceIndex::default();
        // Columns: the Service, the endpoint's node, its listed IP, and the IP at which it is
        // reached. The node `two` is behind another NAT, and has the same private IP as `one`.
        let cases = [
            ("host", Some("one"), "192.168.1.2", "10.42.1.1"),
            ("pod", Some("one"), "10.42.1.5", "10.42.1.5"),
            ("other-nat", Some("two"), "192.168.1.2", "192.168.1.2"),
            ("outside", None, "192.168.1.2", "192.168.1.2"),
        ];
        for (name, node, ip, _) in cases {
            let mut slice = slice(name, name);
            slice.endpoints = from_value(json!([{"addresses": [ip], "nodeName": node}])).unwrap();
            index.apply(Update::Slice(Box::new(Event::Apply(slice))));
        }
        index.take_changed();
        index.set_bridge_addresses(
            from_value(json!({"one": {"192.168.1.2": "10.42.1.1"}})).unwrap(),
        );
        assert_eq!(
            Vec::from_iter(index.take_changed()),
            [ObjectName::new("a", "host")]
        );
        for (name, _, _, expected) in cases {
            let slice = index.slices(&ObjectName::new("a", name)).next().unwrap();
            let endpoint = &slice.endpoints.as_ref().unwrap()[0];
            assert_eq!(index.address(endpoint, 80), expected.parse().ok(), "{name}");
            assert_eq!(index.address(endpoint, DNS_PORT).is_none(), name == "host");
        }
    }

    /// A namespace over the limit on cached ports has its Services trimmed, and no other namespace
    /// is affected.
    #[test]
    fn exceeding_the_cached_port_limit_trims_only_that_namespaces_services() {
        let service = |namespace: &str, name: &str| {
            let metadata =
                json!({"namespace": namespace, "name": name, "annotations": {"large": "text"}});
            let mut service: Service =
                from_value(json!({"metadata": metadata, "spec": {}})).unwrap();
            service.spec.as_mut().unwrap().ports = Some(vec![Default::default(); 20_000]);
            service
        };
        let mut index = ServiceIndex::default();
        // Each Service has 20,000 ports, and the last column is the number that are kept. A
        // namespace may have 50,000, but each Service keeps at least 8.
        let apply: fn(Service) -> Event<Service> = Event::Apply;
        let delete: fn(Service) -> Event<Service> = Event::Delete;
        for (event, namespace, name, expected) in [
            (apply, "a", "1", 20_000),
            (apply, "a", "2", 20_000),
            (apply, "a", "3", 10_000),
            (apply, "a", "4", 8),
            (apply, "b", "1", 20_000),
            // The deletion makes room for all ports of the fourth Service.
            (delete, "a", "1", 0),
            (apply, "a", "4", 20_000),
        ] {
            index.apply(Update::Service(Box::new(event(service(namespace, name)))));
            let kept = index.service(&ObjectName::new(namespace, name));
            assert_eq!(kept.map_or(0, Trim::ports), expected, "{namespace}/{name}");
            assert!(kept.is_none_or(|service| service.metadata.annotations.is_none()));
        }
    }

    #[test]
    fn a_service_is_marked_changed_only_by_real_differences() {
        use Event::{Apply, Delete, Init, InitApply, InitDone};
        let mut index = ServiceIndex::default();
        // Columns: the case, the watch events, and the Services that are marked as changed.
        #[rustfmt::skip] // a table
        let steps = [
            ("the first list", vec![Init, InitApply(slice("1", "x")), InitApply(slice("2", "y")), InitDone], "x y"),
            ("an identical list", vec![Init, InitApply(slice("1", "x")), InitApply(slice("2", "y")), InitDone], ""),
            ("a slice moves to another Service", vec![Apply(slice("1", "z"))], "x z"),
            ("an interrupted list", vec![Init, InitApply(slice("2", "y"))], ""),
            ("a list lacks a slice", vec![Init, InitApply(slice("1", "z")), InitDone], "y"),
            ("a deletion with other labels", vec![Delete(slice("1", "w"))], "z"),
        ];
        for (case, events, expected) in steps {
            for event in events {
                index.apply(Update::Slice(Box::new(event)));
            }
            let changed = index.take_changed().into_iter().map(|service| service.name);
            assert_eq!(Vec::from_iter(changed).join(" "), expected, "{case}");
        }
        assert!(index.slice_names.is_empty());
    }
}
