//! The DNS zone of the cluster domain. It answers queries from the data of Services and
//! EndpointSlices, and does no I/O. A `Host` is a Service's cluster IP, or the address of one of
//! its ready endpoints.
//!
//! Follows <https://github.com/kubernetes/dns/blob/master/docs/specification.md> and, where that is
//! silent, CoreDNS' kubernetes plugin.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use caravel_api::ObjectName;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;

use crate::records::{Host, Port, Records, dashed};

/// The namespace and name of the Service whose address is that of the zone's nameserver.
const NAMESERVER: (&str, &str) = ("kube-system", "kube-dns");
/// More SRV records than this do not fit into a response of 64 KiB.
const MAX_TARGETS: usize = 4096;

/// One record's value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Data {
    /// An IPv4 address.
    A(Ipv4Addr),
    /// An IPv6 address.
    Aaaa(Ipv6Addr),
    /// The canonical name of an alias.
    Cname(String),
    /// The name of the zone's nameserver.
    Ns(String),
    /// The name for a reverse lookup.
    Ptr(String),
    /// The zone's start of authority.
    Soa,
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
    Ns,
    Soa,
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
    /// The data for PTR records. Each tuple has a cluster IP or endpoint address, its label
    /// (`web-0` in `web-0.web`, or empty for a cluster IP), and the Service's fully qualified name.
    pointers: BTreeSet<(IpAddr, Arc<str>, Arc<str>)>,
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
        let full = Arc::<str>::from(self.full_name(&service.namespace, &service.name));
        let pointer = |host: &Host| (host.ip, host.label.clone(), full.clone());
        let mut count = self.namespaces.remove(&service.namespace).unwrap_or(0);
        if let Some(old) = self.services.remove(&service) {
            count -= 1;
            for host in &old.hosts {
                self.pointers.remove(&pointer(host));
            }
        }
        if let Some(new) = records {
            count += 1;
            self.pointers.extend(new.hosts.iter().map(pointer));
            self.services.insert(service.clone(), new);
        }
        if count > 0 {
            self.namespaces.insert(service.namespace, count);
        }
    }

    /// Answers a question. `name` must be in lower case, without a trailing dot.
    pub fn answer(&self, name: &str, query_type: QueryType) -> Answer {
        if let Some(ip) = reverse(name) {
            let names = self.names_of(ip);
            if names.is_empty() {
                return Answer::NotOurs;
            }
            return found_if(query_type == QueryType::Ptr, || names);
        }
        let inside = match name.strip_suffix(self.domain.as_str()) {
            Some("") => return self.apex(query_type),
            Some(rest) => match rest.strip_suffix('.') {
                Some(rest) => rest,
                None => return Answer::NotOurs,
            },
            None => return Answer::NotOurs,
        };
        let labels: Vec<&str> = inside.split('.').collect();
        match labels[..] {
            ["dns-version"] => found_if(query_type == QueryType::Txt, || {
                vec![Data::Txt("1.1.0".into())]
            }),
            ["ns", "dns"] if matches!(query_type, QueryType::A | QueryType::Aaaa) => {
                self.service_answer(NAMESERVER.0, NAMESERVER.1, &[], query_type)
            }
            ["svc" | "pod"] | [_, "pod"] | ["ns", "dns"] => Answer::NoData,
            [namespace, "svc"] if self.namespaces.contains_key(namespace) => Answer::NoData,
            [dashes, _namespace, "pod"] => match parse_dashed_ip(dashes) {
                Some(ip) => addresses(&[ip], query_type),
                None => Answer::NoName,
            },
            [ref below @ .., name, namespace, "svc"] => {
                self.service_answer(namespace, name, below, query_type)
            }
            _ => Answer::NoName,
        }
    }

    fn full_name(&self, namespace: &str, name: &str) -> String {
        format!("{name}.{namespace}.svc.{}", self.domain)
    }

    fn apex(&self, query_type: QueryType) -> Answer {
        match query_type {
            QueryType::Soa => Answer::Found(vec![Data::Soa]),
            QueryType::Ns => {
                Answer::Found(vec![Data::Ns(self.full_name(NAMESERVER.0, NAMESERVER.1))])
            }
            _ => Answer::NoData,
        }
    }

    /// Returns the PTR records of an address. A cluster IP gets only its Service's name, even if
    /// another Service lists that address as an endpoint. An endpoint without a hostname is named
    /// by its dashed IP, as in `10-42-1-4`, but such names are left out if any Service gives the
    /// address a hostname.
    fn names_of(&self, ip: IpAddr) -> Vec<Data> {
        let (mut named, mut unnamed, dashed) = (Vec::new(), Vec::new(), dashed(ip));
        let from = self.pointers.range((ip, Arc::from(""), Arc::from(""))..);
        for (_, label, service) in from.take_while(|pointer| pointer.0 == ip) {
            let names = if **label == dashed {
                &mut unnamed
            } else {
                &mut named
            };
            names.push(Data::Ptr(host_name(label, service)));
            // The empty label of a cluster IP sorts first.
            if label.is_empty() {
                break;
            }
        }
        if named.is_empty() { unnamed } else { named }
    }

    /// Answers for a name in a Service's domain. `below` has the labels before the Service's name:
    /// none, an endpoint's hostname, or a port and a protocol such as `_http._tcp`.
    fn service_answer(
        &self,
        namespace: &str,
        name: &str,
        below: &[&str],
        query_type: QueryType,
    ) -> Answer {
        let Some(records) = self.services.get(&ObjectName::new(namespace, name)) else {
            return Answer::NoName;
        };
        if let (Some(external), []) = (&records.external, below) {
            let is_followed = matches!(
                query_type,
                QueryType::A | QueryType::Aaaa | QueryType::Cname
            );
            let target = external.trim_end_matches('.').to_owned();
            return found_if(is_followed, || vec![Data::Cname(target)]);
        }
        // The Service's name resolves to its cluster IPs, or to all ready endpoints if it is
        // headless.
        let (hosts, wanted) = match *below {
            [] => (records.hosts_of_service_name(), None),
            [label] => (records.with_label(label), None),
            [port, protocol] => {
                let wanted = [port, protocol].map(|label| label.strip_prefix('_').unwrap_or(label));
                (records.hosts_of_service_name(), Some(wanted))
            }
            _ => return Answer::NoName,
        };
        let is_wanted =
            |port: &Port| wanted.is_none_or(|wanted| wanted == [&*port.name, &*port.protocol]);
        // Find the matching port numbers. The hosts of one EndpointSlice share one list of ports,
        // so each list is searched only once, and the result is stored under the list's pointer.
        let mut numbers = HashMap::<*const Port, BTreeSet<u16>>::new();
        let needs_ports = wanted.is_some() || query_type == QueryType::Srv;
        for host in hosts.iter().filter(|_| needs_ports) {
            numbers.entry(host.ports.as_ptr()).or_insert_with(|| {
                let ports = host.ports.iter().filter(|port| is_wanted(port));
                ports.map(|port| port.number).collect()
            });
        }
        let numbers_of = |host: &Host| &numbers[&host.ports.as_ptr()];
        let has_port = |host: &&Host| wanted.is_none() || !numbers_of(host).is_empty();
        let hosts = Vec::from_iter(hosts.iter().filter(has_port));
        // As in CoreDNS, a headless Service without endpoints does not exist.
        if hosts.is_empty() {
            return Answer::NoName;
        }
        if query_type != QueryType::Srv {
            let ips = BTreeSet::from_iter(hosts.iter().map(|host| host.ip));
            return addresses(&Vec::from_iter(ips), query_type);
        }
        let targets = hosts.iter().flat_map(|host| {
            numbers_of(host)
                .iter()
                .map(move |port| (&*host.label, *port))
        });
        let targets = BTreeSet::from_iter(targets.take(MAX_TARGETS));
        let service = self.full_name(namespace, name);
        let record = |&(label, port): &(&str, u16)| Data::Srv {
            port,
            target: host_name(label, &service),
        };
        found_if(!targets.is_empty(), || targets.iter().map(record).collect())
    }
}

fn host_name(label: &str, service: &str) -> String {
    if label.is_empty() {
        service.to_owned()
    } else {
        format!("{label}.{service}")
    }
}

fn found_if(condition: bool, records: impl FnOnce() -> Vec<Data>) -> Answer {
    match condition {
        true => Answer::Found(records()),
        false => Answer::NoData,
    }
}

pub(crate) fn addresses(ips: &[IpAddr], query_type: QueryType) -> Answer {
    let records: Vec<Data> = ips
        .iter()
        .filter_map(|ip| match (ip, query_type) {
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
mod tests;
