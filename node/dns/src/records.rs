//! Computes the DNS records of one Service from the Service and its EndpointSlices, without I/O.

use std::net::IpAddr;
use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_endpoints::ServiceIndex;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Port {
    pub name: String,
    /// The protocol in lower case.
    pub protocol: String,
    pub number: u16,
}

/// A cluster IP, or an address of a ready endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Host {
    /// The DNS label before the Service's name, such as `web-0` in `web-0.web`. The label is empty
    /// for a cluster IP.
    pub label: Arc<str>,
    pub ip: IpAddr,
    pub ports: Arc<[Port]>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Records {
    /// The target of an ExternalName Service.
    pub external: Option<String>,
    /// The hosts, sorted by label, so that the cluster IPs come first.
    pub hosts: Vec<Host>,
}

impl Records {
    /// Returns the records of the Services that have changed since the last call, with `None` for a
    /// deleted Service.
    pub fn changed(index: &mut ServiceIndex) -> Vec<(ObjectName, Option<Self>)> {
        let names = index.take_changed().into_iter();
        let with_records = names.map(|name| {
            let service = index.service(&name);
            let records = service.and_then(|service| Self::of(service, index.slices(&name)));
            (name, records)
        });
        with_records.collect()
    }

    pub fn of<'a>(
        service: &Service,
        slices: impl Iterator<Item = &'a EndpointSlice>,
    ) -> Option<Self> {
        let spec = service.spec.as_ref()?;
        let mut records = Self::default();
        if spec.type_.as_deref() == Some("ExternalName") {
            // An IP address cannot be the target of a CNAME record.
            let is_name = |name: &String| name.parse::<IpAddr>().is_err();
            records.external = spec.external_name.clone().filter(is_name);
            return Some(records);
        }
        let ports: Arc<[Port]> = (spec.ports.iter().flatten())
            .filter_map(|port| Port::new(port.name.as_deref(), port.protocol.as_deref(), port.port))
            .collect();
        let listed = spec.cluster_ips.as_deref();
        for ip in listed.unwrap_or(spec.cluster_ip.as_slice()) {
            records.hosts.extend(ip.parse().ok().map(|ip| Host {
                label: "".into(),
                ip,
                ports: ports.clone(),
            }));
        }
        slices.for_each(|slice| records.add_slice(slice));
        records
            .hosts
            .sort_by(|a, b| (&a.label, a.ip).cmp(&(&b.label, b.ip)));
        records.hosts.shrink_to_fit();
        Some(records)
    }

    pub fn with_label(&self, label: &str) -> &[Host] {
        let start = self.hosts.partition_point(|host| &*host.label < label);
        let end = self.hosts.partition_point(|host| &*host.label <= label);
        &self.hosts[start..end]
    }

    /// Returns the hosts that the Service's own name resolves to: the cluster IPs, or all ready
    /// endpoints if the Service is headless.
    pub fn hosts_of_service_name(&self) -> &[Host] {
        match self.with_label("") {
            [] => &self.hosts,
            cluster_ips => cluster_ips,
        }
    }

    fn add_slice(&mut self, slice: &EndpointSlice) {
        let ports: Arc<[Port]> = (slice.ports.iter().flatten())
            .filter_map(|port| {
                Port::new(port.name.as_deref(), port.protocol.as_deref(), port.port?)
            })
            .collect();
        for endpoint in slice.endpoints.iter().flatten() {
            let conditions = endpoint.conditions.as_ref();
            if conditions.and_then(|conditions| conditions.ready) == Some(false) {
                continue;
            }
            let hostname = endpoint.hostname.as_deref().filter(|name| !name.is_empty());
            for ip in endpoint.addresses.iter().filter_map(|ip| ip.parse().ok()) {
                self.hosts.push(Host {
                    label: hostname.map_or_else(|| dashed(ip).into(), Arc::from),
                    ip,
                    ports: ports.clone(),
                });
            }
        }
    }
}

impl Port {
    fn new(name: Option<&str>, protocol: Option<&str>, number: i32) -> Option<Self> {
        Some(Self {
            name: name.unwrap_or_default().to_owned(),
            protocol: protocol.unwrap_or("TCP").to_lowercase(),
            number: number.try_into().ok()?,
        })
    }
}

/// Returns the DNS label of an endpoint without a hostname, such as `10-0-0-1`. A label must not
/// start or end with a hyphen (RFC 1123), so `::1` becomes `0--1`.
pub(crate) fn dashed(ip: IpAddr) -> String {
    let label = ip.to_string().replace(['.', ':'], "-");
    let before = if label.starts_with('-') { "0" } else { "" };
    let after = if label.ends_with('-') { "0" } else { "" };
    format!("{before}{label}{after}")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use caravel_endpoints::Update;
    use kube::runtime::watcher::Event;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};
    use serde_json::{from_value, json};

    use super::*;
    use crate::Zone;

    /// Returns the Service `s{number}`. Even and odd numbers are in different namespaces.
    fn service(number: u32, cluster_ip: &str) -> Service {
        let metadata =
            json!({"namespace": format!("n{}", number % 2), "name": format!("s{number}")});
        from_value(json!({"metadata": metadata, "spec": {"clusterIP": cluster_ip, "ports": [{"port": 80}]}})).unwrap()
    }

    /// Returns the EndpointSlice `e{number}` of the Service `s{service}`. `hosts` has the last byte
    /// of each endpoint's IP, and the endpoint with 0 is not ready.
    fn slice(number: u32, service: u32, hosts: [u8; 2]) -> EndpointSlice {
        let labels = json!({"kubernetes.io/service-name": format!("s{service}")});
        let metadata = json!({"namespace": format!("n{}", number % 2), "name": format!("e{number}"), "labels": labels});
        let endpoints = hosts.map(|host| json!({"addresses": [format!("10.0.0.{host}")], "conditions": {"ready": host > 0}}));
        from_value(json!({"metadata": metadata, "addressType": "IPv4", "endpoints": endpoints}))
            .unwrap()
    }

    /// Stores or deletes one object at random, and returns what a watch reports: one event, or a
    /// relist of all objects.
    fn change<K: Clone>(
        all: &mut BTreeMap<u32, K>,
        number: u32,
        object: K,
        random: &mut StdRng,
    ) -> Vec<Event<K>> {
        let event = if random.random_ratio(1, 3) {
            all.remove(&number);
            Event::Delete(object)
        } else {
            all.insert(number, object.clone());
            Event::Apply(object)
        };
        if random.random_ratio(4, 5) {
            return vec![event];
        }
        let listed = all.values().cloned().map(Event::InitApply);
        [Event::Init]
            .into_iter()
            .chain(listed)
            .chain([Event::InitDone])
            .collect()
    }

    #[test]
    fn incremental_changes_give_the_same_zone_as_a_rebuild() {
        let mut random = StdRng::seed_from_u64(1);
        let mut services = BTreeMap::new();
        let mut slices = BTreeMap::new();
        let mut index = ServiceIndex::default();
        let mut zone = Zone::new("c");
        for step in 0..3000 {
            let number = random.random_range(0..6);
            if random.random() {
                let ip = ["None", "None", "10.0.0.1", "10.0.0.2"][random.random_range(0..4)];
                for event in change(&mut services, number, service(number, ip), &mut random) {
                    index.apply(Update::Service(Box::new(event)));
                }
            } else {
                let hosts = [random.random_range(0..4), random.random_range(0..4)];
                let object = slice(number, random.random_range(0..4), hosts);
                for event in change(&mut slices, number, object, &mut random) {
                    index.apply(Update::Slice(Box::new(event)));
                }
            }
            if random.random() {
                for (name, records) in Records::changed(&mut index) {
                    zone.set(name, records);
                }
                assert_eq!(
                    zone,
                    Zone::build("c", services.values(), slices.values()),
                    "step {step}"
                );
            }
        }
    }

    #[test]
    fn a_changed_slice_rebuilds_only_its_own_service() {
        for count in [2, 2000] {
            let mut index = ServiceIndex::default();
            for number in 0..count {
                index.apply(Update::Service(Box::new(Event::Apply(service(
                    number, "None",
                )))));
                index.apply(Update::Slice(Box::new(Event::Apply(slice(
                    number,
                    number,
                    [1, 2],
                )))));
            }
            assert_eq!(Records::changed(&mut index).len(), count as usize);
            index.apply(Update::Slice(Box::new(Event::Apply(slice(1, 1, [1, 3])))));
            assert_eq!(Records::changed(&mut index).len(), 1);
        }
    }
}
