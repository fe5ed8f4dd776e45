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
        // Remove the Service's old records from all three collections, and then add the new ones.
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
        // A reverse lookup is answered only for the address of a Service or an endpoint.
        if let Some(ip) = reverse(name) {
            let names = self.names_of(ip);
            if names.is_empty() {
                return Answer::NotOurs;
            }
            return found_if(query_type == QueryType::Ptr, || names);
        }
        // Strip the cluster domain: `web.ns.svc.cluster.local` becomes `web.ns.svc`.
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
            // The version of the Kubernetes DNS specification.
            ["dns-version"] => found_if(query_type == QueryType::Txt, || {
                vec![Data::Txt("1.1.0".into())]
            }),
            // The nameserver that the zone's SOA record names.
            ["ns", "dns"] if matches!(query_type, QueryType::A | QueryType::Aaaa) => {
                self.service_answer(NAMESERVER.0, NAMESERVER.1, &[], query_type)
            }
            // The names in the next two arms have no matching records, but they exist, so they must
            // not get NXDOMAIN.
            ["svc" | "pod"] | [_, "pod"] | ["ns", "dns"] => Answer::NoData,
            [namespace, "svc"] if self.namespaces.contains_key(namespace) => Answer::NoData,
            // `10-42-7-7.ns.pod` resolves to 10.42.7.7, whether or not a pod has that address.
            [dashes, _namespace, "pod"] => match parse_dashed_ip(dashes) {
                Some(ip) => addresses(&[ip], query_type),
                None => Answer::NoName,
            },
            // `web.ns.svc`, `web-0.web.ns.svc` or `_http._tcp.web.ns.svc`.
            [ref below @ .., name, namespace, "svc"] => {
                self.service_answer(namespace, name, below, query_type)
            }
            _ => Answer::NoName,
        }
    }

    fn full_name(&self, namespace: &str, name: &str) -> String {
        format!("{name}.{namespace}.svc.{}", self.domain)
    }

    /// Answers for the cluster domain itself.
    fn apex(&self, query_type: QueryType) -> Answer {
        match query_type {
            QueryType::Soa => Answer::Found(vec![Data::Soa]),
            QueryType::Ns => {
                Answer::Found(vec![Data::Ns(self.full_name(NAMESERVER.0, NAMESERVER.1))])
            }
            _ => Answer::NoData,
        }
    }

    /// Returns the PTR records of an address. A cluster IP gets only its Service's name. An
    /// endpoint gets its hostnames, or if it has none, its dashed IP, as in `10-42-1-4.web.ns.svc`.
    fn names_of(&self, ip: IpAddr) -> Vec<Data> {
        let (mut proper_names, mut dashed_names) = (Vec::new(), Vec::new());
        let dashed_ip = dashed(ip);
        let from = self.pointers.range((ip, Arc::from(""), Arc::from(""))..);
        for (_, label, service) in from.take_while(|(address, ..)| *address == ip) {
            let names = if **label == dashed_ip {
                &mut dashed_names
            } else {
                &mut proper_names
            };
            names.push(Data::Ptr(host_name(label, service)));
            // A cluster IP has an empty label, which sorts first. Stopping here leaves out the
            // Services that list the same address as an endpoint.
            if label.is_empty() {
                break;
            }
        }
        if proper_names.is_empty() {
            dashed_names
        } else {
            proper_names
        }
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
        // The name of an ExternalName Service is an alias.
        if let (Some(external), []) = (&records.external, below) {
            let is_followed = matches!(
                query_type,
                QueryType::A | QueryType::Aaaa | QueryType::Cname
            );
            let target = external.trim_end_matches('.').to_owned();
            return found_if(is_followed, || vec![Data::Cname(target)]);
        }
        // The Service's own name stands for its cluster IPs, or if it is headless for its ready
        // endpoints. A single label selects the endpoints of that name.
        let (hosts, port_name) = match *below {
            [] => (records.hosts_of_service_name(), None),
            [label] => (records.with_label(label), None),
            [port, protocol] => {
                let port_name = PortName {
                    name: port.strip_prefix('_').unwrap_or(port),
                    protocol: protocol.strip_prefix('_').unwrap_or(protocol),
                };
                (records.hosts_of_service_name(), Some(port_name))
            }
            _ => return Answer::NoName,
        };
        // Ports matter only if the name has a port, or if the query asks for SRV records.
        let ports = if port_name.is_some() || query_type == QueryType::Srv {
            MatchingPorts::find(hosts, port_name)
        } else {
            MatchingPorts::default()
        };
        // If the name has a port, keep only the hosts with that port.
        let has_port = |host: &&Host| port_name.is_none() || !ports.of(host).is_empty();
        let hosts = Vec::from_iter(hosts.iter().filter(has_port));
        // As in CoreDNS, a headless Service without endpoints does not exist.
        if hosts.is_empty() {
            return Answer::NoName;
        }
        if query_type != QueryType::Srv {
            let ips = BTreeSet::from_iter(hosts.iter().map(|host| host.ip));
            return addresses(&Vec::from_iter(ips), query_type);
        }
        // An SRV query gets one record for each matching port of each host.
        let targets = hosts
            .iter()
            .flat_map(|host| ports.of(host).iter().map(move |port| (&*host.label, *port)));
        let targets = BTreeSet::from_iter(targets.take(MAX_TARGETS));
        let service = self.full_name(namespace, name);
        let record = |&(label, port): &(&str, u16)| Data::Srv {
            port,
            target: host_name(label, &service),
        };
        found_if(!targets.is_empty(), || targets.iter().map(record).collect())
    }
}

/// The port in a name such as `_http._tcp.web.ns.svc`, without the underscores.
#[derive(Clone, Copy)]
struct PortName<'a> {
    name: &'a str,
    protocol: &'a str,
}

/// The port numbers that match a query, for each host.
#[derive(Default)]
struct MatchingPorts {
    /// The key is the pointer to a host's list of ports. The hosts of one EndpointSlice share one
    /// list, so each list is searched only once.
    by_list: HashMap<*const Port, BTreeSet<u16>>,
}

impl MatchingPorts {
    /// Without a `port_name`, all ports match.
    fn find(hosts: &[Host], port_name: Option<PortName<'_>>) -> Self {
        let is_match = |port: &&Port| {
            port_name.is_none_or(|asked| port.name == asked.name && port.protocol == asked.protocol)
        };
        let mut by_list = HashMap::<*const Port, BTreeSet<u16>>::new();
        for host in hosts {
            by_list.entry(host.ports.as_ptr()).or_insert_with(|| {
                let ports = host.ports.iter().filter(is_match);
                ports.map(|port| port.number).collect()
            });
        }
        Self { by_list }
    }

    /// `host` must be one of the hosts that were given to `find`.
    fn of(&self, host: &Host) -> &BTreeSet<u16> {
        &self.by_list[&host.ports.as_ptr()]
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

/// Parses the address in a name under `in-addr.arpa` or `ip6.arpa`. For example,
/// `5.0.43.10.in-addr.arpa` is 10.43.0.5.
pub(crate) fn reverse(name: &str) -> Option<IpAddr> {
    if let Some(rest) = name.strip_suffix(".in-addr.arpa") {
        let parts: Vec<&str> = rest.rsplit('.').collect();
        if parts.len() != 4 {
            return None;
        }
        return parts.join(".").parse().ok();
    }
    let digits: String = name.strip_suffix(".ip6.arpa")?.rsplit('.').collect();
    if digits.len() != 32 {
        return None;
    }
    let bits = u128::from_str_radix(&digits, 16).ok()?;
    Some(IpAddr::V6(Ipv6Addr::from(bits)))
}

#[cfg(test)]
mod tests;
