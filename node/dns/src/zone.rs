//! The DNS zone of the cluster domain: answers queries from Services and EndpointSlices. Pure.
//!
//! Follows <https://github.com/kubernetes/dns/blob/master/docs/specification.md> and, where that is
//! silent, CoreDNS' kubernetes plugin.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use caravel_api::ObjectName;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;

use crate::records::Records;

/// One record's value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Data {
    /// An IPv4 address.
    A(Ipv4Addr),
    /// An IPv6 address.
    Aaaa(Ipv6Addr),
    /// The canonical name of an alias.
    Cname(String),
    /// The name for a reverse lookup.
    Ptr(String),
    /// A port and the name of its host.
    Srv { port: u16, target: String },
    /// Text.
    Txt(String),
}

/// The result of a lookup in the zone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// Records of the requested type, or a CNAME.
    Found(Vec<Data>),
    /// The name exists, but not with this type.
    NoData,
    /// The name does not exist.
    NoName,
    /// The name is outside the zone.
    NotOurs,
}

/// The record types that the zone distinguishes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueryType {
    A,
    Aaaa,
    Srv,
    Ptr,
    Txt,
    Cname,
    /// Any other type.
    Other,
}

/// The records of all Services in the cluster domain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Zone {
    domain: String,
    services: HashMap<ObjectName, Records>,
    /// The number of Services in each namespace.
    namespaces: HashMap<String, usize>,
    pointers: HashMap<IpAddr, BTreeSet<String>>,
}

impl Zone {
    /// Returns an empty zone. `domain` must have no trailing dot.
    pub fn new(domain: &str) -> Self {
        Self {
            domain: domain.to_lowercase(),
            ..Self::default()
        }
    }

    /// Builds a whole zone at once, for tests. The server updates its zone one Service at a time.
    pub fn build<'a>(
        domain: &str,
        services: impl IntoIterator<Item = &'a Service>,
        slices: impl IntoIterator<Item = &'a EndpointSlice>,
    ) -> Self {
        let mut zone = Self::new(domain);
        let slices = Vec::from_iter(slices);
        for service in services {
            let meta = &service.metadata;
            let own = slices.iter().copied().filter(|slice| {
                let labels = slice.metadata.labels.as_ref();
                let owner = labels.and_then(|labels| labels.get(caravel_net::SERVICE_NAME_LABEL));
                slice.metadata.namespace == meta.namespace && owner == meta.name.as_ref()
            });
            if let (Some(namespace), Some(name)) = (&meta.namespace, &meta.name) {
                zone.set(ObjectName::new(namespace, name), Records::of(service, own));
            }
        }
        zone
    }

    /// Replaces or removes the records of one Service.
    pub(crate) fn set(&mut self, service: ObjectName, records: Option<Records>) {
        let full = format!("{}.{}.svc.{}", service.name, service.namespace, self.domain);
        let mut count = self.namespaces.remove(&service.namespace).unwrap_or(0);
        if let Some(old) = self.services.remove(&service) {
            count -= 1;
            for (ip, name) in old.pointers(&full) {
                if let Entry::Occupied(mut names) = self.pointers.entry(ip) {
                    names.get_mut().remove(&name);
                    if names.get().is_empty() {
                        names.remove();
                    }
                }
            }
        }
        if let Some(new) = records {
            count += 1;
            for (ip, name) in new.pointers(&full) {
                self.pointers.entry(ip).or_default().insert(name);
            }
            self.services.insert(service.clone(), new);
        }
        if count > 0 {
            self.namespaces.insert(service.namespace, count);
        }
    }

    /// Answers a question. `name` must be in lower case, without a trailing dot.
    pub fn answer(&self, name: &str, asked: QueryType) -> Answer {
        if let Some(ip) = reverse(name) {
            return match self.pointers.get(&ip) {
                Some(names) if asked == QueryType::Ptr => {
                    Answer::Found(names.iter().cloned().map(Data::Ptr).collect())
                }
                Some(_) => Answer::NoData,
                None => Answer::NotOurs,
            };
        }
        let inside = match name.strip_suffix(self.domain.as_str()) {
            Some("") => return Answer::NoData,
            Some(rest) => match rest.strip_suffix('.') {
                Some(rest) => rest,
                None => return Answer::NotOurs,
            },
            None => return Answer::NotOurs,
        };
        let labels: Vec<&str> = inside.split('.').collect();
        match labels[..] {
            ["dns-version"] => {
                found_if(asked == QueryType::Txt, || vec![Data::Txt("1.1.0".into())])
            }
            ["svc" | "pod"] => Answer::NoData,
            [namespace, "svc" | "pod"] => match self.namespaces.contains_key(namespace) {
                true => Answer::NoData,
                false => Answer::NoName,
            },
            [dashes, _namespace, "pod"] => match parse_dashed_ip(dashes) {
                Some(ip) => addresses(&[ip], asked),
                None => Answer::NoName,
            },
            [name, namespace, "svc"] => match self.service(namespace, name) {
                Some(service_records) => {
                    self.service_answer(service_records, name, namespace, asked)
                }
                None => Answer::NoName,
            },
            [port, protocol, name, namespace, "svc"]
                if port.starts_with('_') && protocol.starts_with('_') =>
            {
                match self.service(namespace, name) {
                    Some(service_records) => self.srv(
                        service_records,
                        name,
                        namespace,
                        Some((&port[1..], &protocol[1..])),
                        asked,
                    ),
                    None => Answer::NoName,
                }
            }
            [host, name, namespace, "svc"] => {
                match self
                    .service(namespace, name)
                    .and_then(|service_records| service_records.hosts.get(host))
                {
                    Some(ips) => addresses(ips, asked),
                    None => Answer::NoName,
                }
            }
            _ => Answer::NoName,
        }
    }

    fn service(&self, namespace: &str, name: &str) -> Option<&Records> {
        self.services.get(&ObjectName::new(namespace, name))
    }

    fn service_answer(
        &self,
        service_records: &Records,
        name: &str,
        namespace: &str,
        asked: QueryType,
    ) -> Answer {
        match (&service_records.external, asked) {
            (Some(external), QueryType::A | QueryType::Aaaa | QueryType::Cname) => {
                Answer::Found(vec![Data::Cname(external.trim_end_matches('.').to_owned())])
            }
            (Some(_), _) => Answer::NoData,
            // As in CoreDNS, a headless Service without endpoints does not exist.
            (None, _) if service_records.headless && service_records.addresses.is_empty() => {
                Answer::NoName
            }
            (None, QueryType::Srv) => self.srv(service_records, name, namespace, None, asked),
            (None, _) => addresses(&service_records.addresses, asked),
        }
    }

    fn srv(
        &self,
        service_records: &Records,
        name: &str,
        namespace: &str,
        wanted: Option<(&str, &str)>,
        asked: QueryType,
    ) -> Answer {
        let ports: Vec<u16> = service_records
            .ports
            .iter()
            .filter(|(port, protocol, _)| wanted.is_none_or(|(p, t)| port == p && protocol == t))
            .map(|(_, _, number)| *number)
            .collect();
        if ports.is_empty() {
            return Answer::NoName;
        }
        if asked != QueryType::Srv {
            return Answer::NoData;
        }
        let base = format!("{name}.{namespace}.svc.{}", self.domain);
        let mut targets: Vec<String> = match service_records.headless {
            true => service_records
                .hosts
                .keys()
                .map(|host| format!("{host}.{base}"))
                .collect(),
            false => vec![base],
        };
        targets.sort();
        let records = targets
            .iter()
            .flat_map(|target| {
                ports.iter().map(|port| Data::Srv {
                    port: *port,
                    target: target.clone(),
                })
            })
            .collect();
        Answer::Found(records)
    }
}

fn found_if(is: bool, records: impl FnOnce() -> Vec<Data>) -> Answer {
    match is {
        true => Answer::Found(records()),
        false => Answer::NoData,
    }
}

pub(crate) fn addresses(ips: &[IpAddr], asked: QueryType) -> Answer {
    let records: Vec<Data> = ips
        .iter()
        .filter_map(|ip| match (ip, asked) {
            (IpAddr::V4(ip), QueryType::A) => Some(Data::A(*ip)),
            (IpAddr::V6(ip), QueryType::Aaaa) => Some(Data::Aaaa(*ip)),
            _ => None,
        })
        .collect();
    match records.is_empty() {
        true => Answer::NoData,
        false => Answer::Found(records),
    }
}

fn parse_dashed_ip(label: &str) -> Option<IpAddr> {
    let v4 = label
        .replace('-', ".")
        .parse::<Ipv4Addr>()
        .ok()
        .map(IpAddr::V4);
    v4.or_else(|| {
        label
            .replace('-', ":")
            .parse::<Ipv6Addr>()
            .ok()
            .map(IpAddr::V6)
    })
}

/// Parses the address in a name under `in-addr.arpa` or `ip6.arpa`.
pub(crate) fn reverse(name: &str) -> Option<IpAddr> {
    if let Some(rest) = name.strip_suffix(".in-addr.arpa") {
        let parts: Vec<&str> = rest.rsplit('.').collect();
        return (parts.len() == 4)
            .then(|| parts.join(".").parse().ok())
            .flatten();
    }
    let digits: String = name.strip_suffix(".ip6.arpa")?.rsplit('.').collect();
    let bits = (digits.len() == 32)
        .then(|| u128::from_str_radix(&digits, 16).ok())
        .flatten()?;
    Some(IpAddr::V6(Ipv6Addr::from(bits)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn zone() -> Zone {
        let services: Vec<Service> = [
            json!({"metadata": {"namespace": "ns", "name": "web"}, "spec": {"clusterIP": "10.43.0.5", "ports": [{"name": "http", "port": 80}, {"name": "dns", "port": 53, "protocol": "UDP"}]}}),
            json!({"metadata": {"namespace": "ns", "name": "db"}, "spec": {"clusterIP": "None"}}),
            json!({"metadata": {"namespace": "ns", "name": "bare"}, "spec": {"clusterIP": "None"}}),
            json!({"metadata": {"namespace": "ns", "name": "ext"}, "spec": {"type": "ExternalName", "externalName": "example.org."}}),
        ]
        .map(|v| serde_json::from_value(v).unwrap())
        .into();
        let slices: Vec<EndpointSlice> = [json!({
            "metadata": {"namespace": "ns", "name": "db-1", "labels": {"kubernetes.io/service-name": "db"}}, "addressType": "IPv4",
            "ports": [{"name": "sql", "port": 5432, "protocol": "TCP"}],
            "endpoints": [{"addresses": ["10.42.1.3"], "hostname": "db-0"}, {"addresses": ["10.42.1.4"]},
                {"addresses": ["10.42.1.5"], "conditions": {"ready": false}}]})]
        .map(|v| serde_json::from_value(v).unwrap())
        .into();
        Zone::build("cluster.local", &services, &slices)
    }

    #[test]
    fn names() {
        use QueryType::*;
        let zone = zone();
        let show = |answer| match answer {
            Answer::Found(data) => data
                .into_iter()
                .map(|d| match d {
                    Data::A(ip) => ip.to_string(),
                    Data::Aaaa(ip) => ip.to_string(),
                    Data::Cname(n) => format!("cname {n}"),
                    Data::Ptr(n) => format!("ptr {n}"),
                    Data::Srv { port, target } => format!("{target}:{port}"),
                    Data::Txt(t) => t,
                })
                .collect::<Vec<_>>()
                .join(" "),
            other => format!("{other:?}"),
        };
        for (name, asked, expected) in [
            ("web.ns.svc.cluster.local", A, "10.43.0.5"),
            ("web.ns.svc.cluster.local", Aaaa, "NoData"),
            ("web.other.svc.cluster.local", A, "NoName"),
            ("none.ns.svc.cluster.local", A, "NoName"),
            ("db.ns.svc.cluster.local", A, "10.42.1.3 10.42.1.4"),
            ("bare.ns.svc.cluster.local", A, "NoName"),
            ("db-0.db.ns.svc.cluster.local", A, "10.42.1.3"),
            ("10-42-1-4.db.ns.svc.cluster.local", A, "10.42.1.4"),
            ("10-42-1-5.db.ns.svc.cluster.local", A, "NoName"),
            (
                "_http._tcp.web.ns.svc.cluster.local",
                Srv,
                "web.ns.svc.cluster.local:80",
            ),
            ("_http._udp.web.ns.svc.cluster.local", Srv, "NoName"),
            (
                "_sql._tcp.db.ns.svc.cluster.local",
                Srv,
                "10-42-1-4.db.ns.svc.cluster.local:5432 db-0.db.ns.svc.cluster.local:5432",
            ),
            ("ext.ns.svc.cluster.local", A, "cname example.org"),
            ("10-42-7-7.ns.pod.cluster.local", A, "10.42.7.7"),
            ("nonsense.ns.pod.cluster.local", A, "NoName"),
            ("ns.svc.cluster.local", A, "NoData"),
            ("other.svc.cluster.local", A, "NoName"),
            ("cluster.local", A, "NoData"),
            ("dns-version.cluster.local", Txt, "1.1.0"),
            (
                "5.0.43.10.in-addr.arpa",
                Ptr,
                "ptr web.ns.svc.cluster.local",
            ),
            (
                "3.1.42.10.in-addr.arpa",
                Ptr,
                "ptr db-0.db.ns.svc.cluster.local",
            ),
            ("9.9.9.9.in-addr.arpa", Ptr, "NotOurs"),
            ("www.example.org", A, "NotOurs"),
            ("notcluster.local", A, "NotOurs"),
        ] {
            assert_eq!(show(zone.answer(name, asked)), expected, "{name} {asked:?}");
        }
    }
}
