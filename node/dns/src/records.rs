//! The DNS records of one Service, from the Service and its EndpointSlices. Pure.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;

use caravel_api::ObjectName;
use caravel_endpoints::ServiceIndex;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Records {
    pub addresses: Vec<IpAddr>,
    /// Each port's name, its protocol in lower case, and its number.
    pub ports: BTreeSet<(String, String, u16)>,
    pub external: Option<String>,
    pub headless: bool,
    /// The endpoints of a headless Service, by hostname.
    pub hosts: HashMap<String, Vec<IpAddr>>,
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
            records.external = spec.external_name.clone();
        } else {
            let ips = spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip);
            records.addresses = ips.filter_map(|ip| ip.parse().ok()).collect();
            records.addresses.dedup();
            records.addresses.truncate(2);
            records.headless = spec.cluster_ip.as_deref() == Some("None");
        }
        if records.headless {
            slices.for_each(|slice| records.add_slice(slice));
            let mut seen = HashSet::new();
            records.addresses.retain(|ip| seen.insert(*ip));
        } else {
            for port in spec.ports.iter().flatten() {
                records.add_port(
                    port.name.as_deref(),
                    port.protocol.as_deref(),
                    Some(port.port),
                );
            }
        }
        Some(records)
    }

    /// Returns the PTR records. `name` is the Service's fully qualified name.
    pub fn pointers(&self, name: &str) -> Vec<(IpAddr, String)> {
        if !self.headless {
            return self
                .addresses
                .iter()
                .map(|ip| (*ip, name.to_owned()))
                .collect();
        }
        let hosts = self.hosts.iter();
        let pointers =
            hosts.flat_map(|(host, ips)| ips.iter().map(move |ip| (*ip, format!("{host}.{name}"))));
        pointers.collect()
    }

    fn add_port(&mut self, name: Option<&str>, protocol: Option<&str>, number: Option<i32>) {
        if let Some(number) = number.and_then(|number| u16::try_from(number).ok()) {
            let protocol = protocol.unwrap_or("TCP").to_lowercase();
            self.ports
                .insert((name.unwrap_or_default().to_owned(), protocol, number));
        }
    }

    fn add_slice(&mut self, slice: &EndpointSlice) {
        for port in slice.ports.iter().flatten() {
            self.add_port(port.name.as_deref(), port.protocol.as_deref(), port.port);
        }
        for endpoint in slice.endpoints.iter().flatten() {
            if endpoint
                .conditions
                .as_ref()
                .and_then(|conditions| conditions.ready)
                == Some(false)
            {
                continue;
            }
            for ip in endpoint
                .addresses
                .iter()
                .filter_map(|ip| ip.parse::<IpAddr>().ok())
            {
                let dashed = || ip.to_string().replace(['.', ':'], "-");
                let host = endpoint.hostname.clone().unwrap_or_else(dashed);
                self.addresses.push(ip);
                self.hosts.entry(host).or_default().push(ip);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use caravel_endpoints::Update;
    use kube::runtime::watcher::Event;
    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};
    use serde_json::{from_value, json};

    use super::*;
    use crate::Zone;

    /// Even and odd numbers are in different namespaces.
    fn service(number: u32, cluster_ip: &str) -> Service {
        let metadata =
            json!({"namespace": format!("n{}", number % 2), "name": format!("s{number}")});
        from_value(json!({"metadata": metadata, "spec": {"clusterIP": cluster_ip, "ports": [{"port": 80}]}})).unwrap()
    }

    fn slice(number: u32, service: u32, hosts: [u8; 2]) -> EndpointSlice {
        let labels = json!({"kubernetes.io/service-name": format!("s{service}")});
        let metadata = json!({"namespace": format!("n{}", number % 2), "name": format!("e{number}"), "labels": labels});
        let endpoints = hosts.map(|host| json!({"addresses": [format!("10.0.0.{host}")], "conditions": {"ready": host > 0}}));
        from_value(json!({"metadata": metadata, "addressType": "IPv4", "endpoints": endpoints}))
            .unwrap()
    }

    /// Changes one object, and returns what a watch reports of it: an event, or a whole new list.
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
    fn changes_lead_to_the_zone_that_a_rebuild_gives() {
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
    fn a_changed_slice_rebuilds_one_service_however_many_there_are() {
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
