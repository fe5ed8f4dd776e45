//! Reads and writes the kernel's routes through netlink, in both IP families. [`Links`] wraps the
//! netlink handle, and a *link* is a network interface, given by its index.

use std::collections::BTreeSet;
use std::net::IpAddr;

use caravel_net::Family;
use ipnet::IpNet;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteScope,
    RouteType,
};

use super::{ErrorContext, LinkError, Links, ignore_errno};
use crate::peers::routes::{PROTOCOL, Route};

/// A unicast route of the main table, other than a default route.
pub(super) struct KernelRoute {
    pub to: IpNet,
    pub via: Option<IpAddr>,
    pub link: Option<u32>,
    /// Whether Caravel added the route, which shows in its routing protocol number, `PROTOCOL`.
    pub is_ours: bool,
}

impl Links {
    pub(super) async fn routes(&self) -> Result<Vec<KernelRoute>, LinkError> {
        let mut found = Vec::new();
        for family in Family::BOTH {
            found.extend(
                self.all_routes(family)
                    .await?
                    .iter()
                    .filter_map(parse_route),
            );
        }
        Ok(found)
    }

    /// Whether `range` is routed to the link.
    pub(crate) async fn has_route(&self, range: IpNet, link: u32) -> Result<bool, LinkError> {
        let routes = self.routes().await?;
        Ok(routes
            .iter()
            .any(|route| route.to == range && route.link == Some(link)))
    }

    /// Lists the routes to other nodes' pods that Caravel has added.
    pub async fn peer_routes(&self) -> Result<BTreeSet<Route>, LinkError> {
        let ours = self
            .routes()
            .await?
            .into_iter()
            .filter(|observed| observed.is_ours);
        let route = |observed: KernelRoute| {
            observed.via.map(|via| Route {
                cidr: observed.to,
                via,
            })
        };
        Ok(ours.filter_map(route).collect())
    }

    /// Adds or replaces the route to another node's pods. `tunnel` is the index of the VXLAN or WireGuard link, if there is one.
    pub async fn put_route(&self, route: &Route, tunnel: Option<u32>) -> Result<(), LinkError> {
        let mut message = peer_route_message(route);
        if let Some(link) = tunnel.filter(|_| route.is_tunnelled()) {
            message.attributes.push(RouteAttribute::Oif(link));
            message.header.flags = RouteFlags::OnLink;
        }
        let put = self.handle.route().replace(message).execute().await;
        put.doing(|| format!("route {} by {}", route.cidr, route.via))
    }

    /// Removes a route to another node's pods. A missing route is not an error.
    pub async fn remove_route(&self, route: &Route) -> Result<(), LinkError> {
        let removed = self
            .handle
            .route()
            .del(peer_route_message(route))
            .execute()
            .await;
        ignore_errno(removed, libc::ESRCH).doing(|| format!("remove route {}", route.cidr))
    }

    /// Adds a pod's two routes: an on-link route to the gateway, and the default route through that
    /// gateway.
    pub(super) async fn add_gateway_routes(
        &self,
        link: u32,
        gateway: IpAddr,
    ) -> Result<(), LinkError> {
        let mut on_link = route_to(gateway.into());
        on_link.header.scope = RouteScope::Link;
        let mut default = unicast_message(Family::of(gateway));
        (default.attributes).push(RouteAttribute::Gateway(gateway.into()));
        for mut route in [on_link, default] {
            route.attributes.push(RouteAttribute::Oif(link));
            ignore_errno(self.handle.route().add(route).execute().await, libc::EEXIST)
                .doing(|| format!("route by gateway {gateway}"))?;
        }
        Ok(())
    }
}

pub(super) fn address_family(family: Family) -> AddressFamily {
    match family {
        Family::V4 => AddressFamily::Inet,
        Family::V6 => AddressFamily::Inet6,
    }
}

/// Returns the message for a static unicast route of the main table, without any attribute.
fn unicast_message(family: Family) -> RouteMessage {
    let mut route = RouteMessage::default();
    route.header.address_family = address_family(family);
    route.header.table = RouteHeader::RT_TABLE_MAIN;
    route.header.protocol = RouteProtocol::Static;
    route.header.kind = RouteType::Unicast;
    route
}

pub(super) fn route_to(range: IpNet) -> RouteMessage {
    let mut route = unicast_message(Family::of(range.addr()));
    route.header.destination_prefix_length = range.prefix_len();
    (route.attributes).push(RouteAttribute::Destination(range.network().into()));
    route
}

fn peer_route_message(route: &Route) -> RouteMessage {
    let mut message = route_to(route.cidr);
    message.header.protocol = RouteProtocol::Other(PROTOCOL);
    (message.attributes).push(RouteAttribute::Gateway(route.via.into()));
    message
}

fn ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(ip) => Some(IpAddr::V4(*ip)),
        RouteAddress::Inet6(ip) => Some(IpAddr::V6(*ip)),
        _ => None,
    }
}

pub(super) fn destination(route: &RouteMessage) -> Option<IpAddr> {
    route
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            RouteAttribute::Destination(address) => ip(address),
            _ => None,
        })
}

fn parse_route(route: &RouteMessage) -> Option<KernelRoute> {
    let header = &route.header;
    if header.table != RouteHeader::RT_TABLE_MAIN || header.kind != RouteType::Unicast {
        return None;
    }
    let (mut to, mut via, mut link) = (None, None, None);
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Destination(address) => to = ip(address),
            RouteAttribute::Gateway(address) => via = ip(address),
            RouteAttribute::Oif(index) => link = Some(*index),
            // Ignore an IPv4 route through an IPv6 gateway.
            RouteAttribute::Via(_) => return None,
            _ => {}
        }
    }
    Some(KernelRoute {
        to: IpNet::new(to?, header.destination_prefix_length).ok()?,
        via,
        link,
        is_ours: header.protocol == RouteProtocol::Other(PROTOCOL),
    })
}
