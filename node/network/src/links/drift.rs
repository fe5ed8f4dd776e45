//! Reads back what was configured, and removes what no longer belongs.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use futures::TryStreamExt;
use ipnet::Ipv4Net;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage};
use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute};

use super::{Doing, LinkError, Links, exists};

impl Links {
    /// The links that are up and attached to a bridge, with that bridge's index.
    pub(crate) async fn ports(&self) -> Result<BTreeMap<String, u32>, LinkError> {
        let request = self.handle.link().get().execute();
        let links: Vec<_> = request.try_collect().await.doing(|| "list links".into())?;
        let up = links
            .into_iter()
            .filter(|link| link.header.flags.contains(LinkFlags::Up));
        let port = |attributes: Vec<LinkAttribute>| {
            let (mut name, mut bridge) = (None, None);
            for attribute in attributes {
                match attribute {
                    LinkAttribute::IfName(found) => name = Some(found),
                    LinkAttribute::Controller(found) => bridge = Some(found),
                    _ => {}
                }
            }
            name.zip(bridge)
        };
        Ok(up.filter_map(|link| port(link.attributes)).collect())
    }

    /// Whether any link of this machine has the address.
    pub async fn is_local(&self, address: IpAddr) -> Result<bool, LinkError> {
        let request = self.handle.address().get().set_address_filter(address);
        let found: Vec<_> = (request.execute().try_collect().await)
            .doing(|| format!("look up address {address}"))?;
        Ok(address.is_loopback() || !found.is_empty())
    }

    /// Removes the IPv4 addresses of a link that `unwanted` selects.
    pub(crate) async fn remove_addresses(
        &self,
        link: u32,
        unwanted: impl Fn(Ipv4Net) -> bool,
    ) -> Result<(), LinkError> {
        let request = self.handle.address().get().set_link_index_filter(link);
        let all: Vec<_> =
            (request.execute().try_collect().await).doing(|| "list addresses".into())?;
        for message in all {
            if let Some(address) = address_of(&message).filter(|address| unwanted(*address)) {
                let removed = self.handle.address().del(message).execute().await;
                exists(removed, libc::EADDRNOTAVAIL)
                    .doing(|| format!("remove address {address}"))?;
            }
        }
        Ok(())
    }

    /// Whether `range` is routed to the link.
    pub(crate) async fn has_route(&self, range: Ipv4Net, link: u32) -> Result<bool, LinkError> {
        let every = RouteMessageBuilder::<Ipv4Addr>::new().build();
        let request = self.handle.route().get(every).execute();
        let all: Vec<_> = request.try_collect().await.doing(|| "list routes".into())?;
        let destination = RouteAttribute::Destination(RouteAddress::Inet(range.network()));
        Ok(all.iter().any(|route| {
            route.header.destination_prefix_length == range.prefix_len()
                && route.attributes.contains(&destination)
                && route.attributes.contains(&RouteAttribute::Oif(link))
        }))
    }
}

fn address_of(message: &AddressMessage) -> Option<Ipv4Net> {
    let address = message.attributes.iter().find_map(|one| match one {
        AddressAttribute::Local(IpAddr::V4(address)) => Some(*address),
        _ => None,
    });
    Ipv4Net::new(address?, message.header.prefix_len).ok()
}
