//! Decides where a chaos test sends the requests with which it checks that a URL still works. The
//! cluster is a *lab*: all its hosts are Linux namespaces on this machine, and its [`Record`] lists
//! them. No name is looked up in DNS, and no request leaves this machine.

use super::Node;
use anyhow::{Context as _, bail, ensure};
use caravel_api::ObjectMetaExt as _;
use caravel_lab::Record;
use caravel_lab::record::ipv6;
use k8s_openapi::api::core::v1::Service;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use url::{Host, Url};

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// This machine connects to one address, such as that of a load balancer.
    Address(IpAddr),
    /// This machine connects to the nodes in turn, for a node port or an Ingress.
    Nodes,
    /// The nodes into which no fault is injected connect to a Service's cluster IP.
    Service(IpAddr),
}

impl Route {
    pub fn of(url: &Url, record: &Record, services: &[Service]) -> anyhow::Result<Self> {
        ensure!(
            matches!(url.scheme(), "http" | "https"),
            "--url must start with http:// or https://"
        );
        ensure!(
            url.username().is_empty() && url.password().is_none(),
            "--url cannot have credentials: use a command such as curl as the check"
        );
        let address = match url.host().context("--url has no host")? {
            Host::Domain(name) => return Self::of_name(name, record, services),
            Host::Ipv4(address) => IpAddr::from(address),
            Host::Ipv6(address) => IpAddr::from(address),
        };
        let is_in_lab = record.subnets().any(|subnet| match address {
            IpAddr::V4(address) => subnet.contains(&address),
            IpAddr::V6(address) => {
                record.has_ipv6 && address.segments()[..4] == ipv6(subnet.network()).segments()[..4]
            }
        });
        if is_in_lab || address.is_loopback() {
            Ok(Self::Address(address))
        } else if services
            .iter()
            .flat_map(cluster_ips)
            .any(|ip| ip == address)
        {
            Ok(Self::Service(address))
        } else {
            bail!("{address} is neither in the lab's network nor the cluster IP of a Service")
        }
    }

    fn of_name(name: &str, record: &Record, services: &[Service]) -> anyhow::Result<Self> {
        if let [service, namespace, "svc", ..] = Vec::from_iter(name.split('.'))[..] {
            let is_named = |found: &&Service| {
                found.metadata.name() == service && found.metadata.namespace() == namespace
            };
            let address = services
                .iter()
                .filter(is_named)
                .flat_map(cluster_ips)
                .next();
            return address.map(Self::Service).with_context(|| {
                format!("there is no Service {namespace}/{service} with a cluster IP")
            });
        }
        Ok(match record.host(name) {
            Ok(host) => Self::Address(host.address.into()),
            Err(_) if name == "localhost" => Self::Address(Ipv4Addr::LOCALHOST.into()),
            Err(_) => Self::Nodes,
        })
    }

    /// Returns the name of the node to connect from, or `None` for this machine, and the address to
    /// connect to. `unaffected` is a node without the fault, and `responding` is a node that a load
    /// balancer with health checks would use.
    pub fn source_and_target<'a>(
        &self,
        unaffected: Option<&'a Node>,
        responding: Option<&Node>,
    ) -> anyhow::Result<(Option<&'a str>, IpAddr)> {
        let pair = match self {
            Self::Address(address) => Some((None, *address)),
            Self::Nodes => responding.map(|node| (None, node.address)),
            Self::Service(address) => unaffected.map(|node| (Some(node.name.as_str()), *address)),
        };
        pair.context("no node is Ready")
    }
}

fn cluster_ips(service: &Service) -> Vec<IpAddr> {
    let texts = service.spec.iter().flat_map(|spec| &spec.cluster_ips);
    texts
        .flatten()
        .filter_map(|text| text.parse().ok())
        .collect()
}

impl fmt::Display for Route {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => write!(formatter, "at {address}"),
            Self::Nodes => write!(formatter, "at the nodes' addresses"),
            Self::Service(address) => write!(formatter, "at {address}, from the other nodes"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_url_is_routed_only_into_the_lab() {
        let subnet = "10.200.5.0/24".parse().unwrap();
        let record = Record {
            subnet,
            has_ipv6: true,
            hosts: caravel_lab::record::hosts(&[subnet], 1, 1),
            ..Record::default()
        };
        let service = |name: &str, ip: &str| {
            let metadata = json!({"name": name, "namespace": "shop"});
            serde_json::from_value::<Service>(
                json!({"metadata": metadata, "spec": {"clusterIPs": [ip]}}),
            )
            .unwrap()
        };
        let services = [service("web", "10.43.0.9"), service("headless", "None")];
        for (url, expected) in [
            ("http://nodes:30080/", "at the nodes' addresses"),
            ("https://site.test/", "at the nodes' addresses"),
            ("http://node-1/", "at 10.200.5.101"),
            ("http://10.200.5.200/", "at 10.200.5.200"),
            ("http://[fdca:0:200:5::200]/", "at fdca:0:200:5::200"),
            ("http://localhost:8080/", "at 127.0.0.1"),
            ("http://web.shop.svc/", "at 10.43.0.9, from the other nodes"),
            (
                "http://web.shop.svc.cluster.local/",
                "at 10.43.0.9, from the other nodes",
            ),
            ("http://10.43.0.9/", "at 10.43.0.9, from the other nodes"),
            (
                "http://headless.shop.svc/",
                "there is no Service shop/headless",
            ),
            ("http://10.200.6.1/", "10.200.6.1 is neither"),
            ("http://[fdca:0:200:6::1]/", "fdca:0:200:6::1 is neither"),
            ("http://me:secret@nodes/", "--url cannot have credentials"),
            ("nodes:30080", "--url must start with"),
        ] {
            let route = Route::of(&url.parse().unwrap(), &record, &services);
            let text = route.map_or_else(|error| error.to_string(), |route| route.to_string());
            assert!(text.starts_with(expected), "{url}: {text}");
        }
    }
}
