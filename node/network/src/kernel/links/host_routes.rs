//! Detects overlaps between the cluster's ranges and the host's routes, and adds routes for the
//! Service ranges on a host that has no default route.
//!
//! `Links` is the netlink connection.

use std::net::IpAddr;

use caravel_net::Family;
use ipnet::IpNet;
use rtnetlink::packet_route::route::{RouteAttribute, RouteHeader, RouteProtocol, RouteType};

use super::routing::{KernelRoute, route_to};
use super::{ErrorContext, Interface, LinkError, Links, ignore_errno};
use crate::peers::routes::PROTOCOL;

/// A high metric, so that an administrator's route for the same range wins.
const METRIC: u32 = 60_000;

/// A range of the cluster that overlaps a network of the host, and so can make that network's
/// machines unreachable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overlap {
    pub cluster: IpNet,
    pub host: IpNet,
    pub link: String,
}

impl Overlap {
    pub const REMEDY: &str = "renumber that network, or create the cluster with a cluster-cidr and a service-cidr that no network of yours uses";
}

impl std::fmt::Display for Overlap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self {
            cluster,
            host,
            link,
        } = self;
        write!(
            f,
            "the cluster's range {cluster} overlaps the network {host} on {link}, whose machines may be unreachable"
        )
    }
}

impl Links {
    /// Returns the host's networks that overlap `ranges`. Caravel's own routes and those on
    /// `bridge` are ignored.
    pub async fn overlaps(
        &self,
        ranges: &[IpNet],
        interfaces: &[Interface],
        bridge: &str,
    ) -> Result<Vec<Overlap>, LinkError> {
        Ok(overlaps(ranges, &self.routes().await?, interfaces, bridge))
    }

    /// Routes each Service range to the bridge if its IP family has no default route. Without a
    /// route, the kernel would refuse a connection to a Service before any DNAT rule saw it.
    /// `sources` are the node's addresses, which become the routes' preferred source.
    pub async fn route_services(
        &self,
        ranges: &[IpNet],
        sources: &[IpAddr],
        bridge: &str,
    ) -> Result<(), LinkError> {
        let link = self.require_index(bridge).await?;
        let mut wanted = Vec::new();
        for family in Family::BOTH {
            let of_family: Vec<_> = ranges
                .iter()
                .filter(|range| family.has(range.addr()))
                .collect();
            if !of_family.is_empty() && !self.has_default_route(family).await? {
                wanted.extend(of_family.into_iter().map(IpNet::trunc));
            }
        }
        let routes = self.routes().await?.into_iter();
        let ours = routes.filter(|route| route.is_ours && route.via.is_none());
        let present: Vec<IpNet> = ours.map(|route| route.to).collect();
        let message = |range: IpNet| {
            // `PROTOCOL` marks the route as Caravel's.
            let mut message = route_to(range);
            message.header.protocol = RouteProtocol::Other(PROTOCOL);
            message
                .attributes
                .extend([RouteAttribute::Oif(link), RouteAttribute::Priority(METRIC)]);
            message
        };
        for range in present.iter().filter(|range| !wanted.contains(range)) {
            let removed = self.handle.route().del(message(*range)).execute().await;
            ignore_errno(removed, libc::ESRCH).doing(|| format!("remove route {range}"))?;
        }
        for range in wanted.iter().filter(|range| !present.contains(range)) {
            let mut message = message(*range);
            let source = Family::of(range.addr()).find(sources.iter().copied());
            message
                .attributes
                .extend(source.map(|ip| RouteAttribute::PrefSource(ip.into())));
            let added = self.handle.route().add(message).execute().await;
            ignore_errno(added, libc::EEXIST).doing(|| format!("route Service range {range}"))?;
        }
        Ok(())
    }

    async fn has_default_route(&self, family: Family) -> Result<bool, LinkError> {
        let routes = self.all_routes(family).await?;
        Ok(routes.iter().map(|route| &route.header).any(|header| {
            header.destination_prefix_length == 0
                && header.table == RouteHeader::RT_TABLE_MAIN
                && header.kind == RouteType::Unicast
        }))
    }
}

/// A route overlaps a range if it is inside the range, or if it is a directly attached network that
/// contains the range. A wider route through a gateway, such as a VPN's 10.0.0.0/8, does not show
/// that any machine is in the range.
fn overlaps(
    ranges: &[IpNet],
    routes: &[KernelRoute],
    interfaces: &[Interface],
    bridge: &str,
) -> Vec<Overlap> {
    let mut found = Vec::new();
    for route in routes.iter().filter(|route| !route.is_ours) {
        let link = interfaces
            .iter()
            .find(|link| Some(link.index) == route.link);
        let is_foreign = |link: &&Interface| {
            ![
                bridge,
                "lo",
                crate::peers::tunnel::LINK,
                caravel_wireguard::LINK,
            ]
            .contains(&&*link.name)
        };
        let Some(link) = link.filter(is_foreign) else {
            continue;
        };
        // A very short prefix, such as a VPN's 0.0.0.0/1, is a catch-all and not a real network.
        let is_attached = route.via.is_none() && route.to.prefix_len() >= 8;
        for range in ranges {
            if range.contains(&route.to) || (is_attached && route.to.contains(range)) {
                found.push(Overlap {
                    cluster: *range,
                    host: route.to,
                    link: link.name.clone(),
                });
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_of_the_host_inside_or_around_a_range_overlap() {
        let router = Some([192, 0, 2, 1].into());
        // Columns: the route's destination, gateway and link, whether Caravel added it, and whether
        // it overlaps 10.42.0.0/16.
        for (to, via, link, is_ours, expected) in [
            ("10.42.0.0/24", None, "eth0", false, true),
            ("10.0.0.0/8", None, "eth0", false, true),
            ("10.42.7.0/24", router, "eth0", false, true),
            ("10.42.7.0/24", router, "eth0", true, false),
            ("10.42.7.0/24", None, "caravel0", false, false),
            ("10.0.0.0/8", router, "tun0", false, false),
            ("0.0.0.0/1", None, "tun0", false, false),
            ("10.44.0.0/16", None, "eth0", false, false),
        ] {
            let route = KernelRoute {
                to: to.parse().unwrap(),
                via,
                link: Some(0),
                is_ours,
            };
            let interface = Interface {
                name: link.into(),
                ..Interface::default()
            };
            let found = overlaps(
                &["10.42.0.0/16".parse().unwrap()],
                &[route],
                &[interface],
                "caravel0",
            );
            assert_eq!(!found.is_empty(), expected, "{to} on {link}");
        }
    }
}
