//! Turns a lab's optional network features into lines for its hosts' config.yaml.

use crate::record::{Host, Record, Role, ipv6, nth};
use std::net::IpAddr;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Families {
    #[default]
    Ipv4,
    Dual,
    /// The hosts keep their IPv4 addresses, by which the lab reaches them and the nodes join.
    Ipv6,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Features {
    pub families: Families,
    /// Whether LoadBalancer Services get the addresses .200 to .249 of the first segment.
    pub load_balancer_pool: bool,
    /// Whether the API has a virtual IP, at .10 of the first segment.
    pub api_address: bool,
}

impl Features {
    /// The address under which the cluster knows a host.
    pub fn address(self, host: &Host) -> IpAddr {
        match self.families {
            Families::Ipv6 => ipv6(host.address).into(),
            _ => host.address.into(),
        }
    }

    pub fn lines(self, record: &Record, role: Role) -> Vec<String> {
        let by_family = |four: String, six: String| match self.families {
            Families::Ipv4 => four,
            Families::Dual => format!("{four},{six}"),
            Families::Ipv6 => six,
        };
        let (at, mut lines) = (|n| nth(record.subnet, n), Vec::new());
        if self.families != Families::Ipv4 {
            lines.push(format!(
                "cluster-cidr: {}",
                by_family("10.42.0.0/16".into(), "fd00:42::/56".into())
            ));
            lines.push(format!(
                "service-cidr: {}",
                by_family("10.43.0.0/16".into(), "fd00:43::/112".into())
            ));
        }
        if self.load_balancer_pool {
            let (four, six) = (
                format!("{}-{}", at(200), at(249)),
                format!("{}-{}", ipv6(at(200)), ipv6(at(249))),
            );
            lines.push(format!("load-balancer-pool: {}", by_family(four, six)));
        }
        lines.extend(self.api_address.then(|| match self.families {
            Families::Ipv6 => format!("api-address: {}", ipv6(at(10))),
            _ => format!("api-address: {}", at(10)),
        }));
        lines.retain(|_| role == Role::Server);
        lines
    }
}
