//! Turns the optional network features of a lab (a test cluster on one machine) into lines for its
//! hosts' config.yaml. The *first segment* is the /24 network that the lab's servers are on.

use crate::record::{Host, Record, Role, ipv6, nth};
use std::net::IpAddr;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Families {
    #[default]
    Ipv4,
    Dual,
    /// The cluster uses only IPv6. The hosts also keep their IPv4 addresses, through which the lab
    /// reaches them and the nodes join.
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

    /// Returns the config.yaml lines for a host with this `role`. Only servers get any. `record`
    /// describes the lab, and its `subnet` is the first segment.
    pub fn lines(self, record: &Record, role: Role) -> Vec<String> {
        let by_family = |for_ipv4: String, for_ipv6: String| match self.families {
            Families::Ipv4 => for_ipv4,
            Families::Dual => format!("{for_ipv4},{for_ipv6}"),
            Families::Ipv6 => for_ipv6,
        };
        let address_at = |offset| nth(record.subnet, offset);
        let mut lines = Vec::new();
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
            let (for_ipv4, for_ipv6) = (
                format!("{}-{}", address_at(200), address_at(249)),
                format!("{}-{}", ipv6(address_at(200)), ipv6(address_at(249))),
            );
            lines.push(format!(
                "load-balancer-pool: {}",
                by_family(for_ipv4, for_ipv6)
            ));
        }
        lines.extend(self.api_address.then(|| match self.families {
            Families::Ipv6 => format!("api-address: {}", ipv6(address_at(10))),
            _ => format!("api-address: {}", address_at(10)),
        }));
        lines.retain(|_| role == Role::Server);
        lines
    }
}
