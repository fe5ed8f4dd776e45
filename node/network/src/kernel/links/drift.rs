//! Reads the kernel's current links and addresses, so that callers can repair deviations from the
//! desired configuration. It also removes stale addresses. [`Links`] is a netlink socket.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage};
use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags};

use super::{ErrorContext, LinkError, Links, ignore_errno};

impl Links {
    /// Returns the links that are up and attached to a bridge, by name. Each value is the index of
    /// the bridge and the MTU of the link.
    pub(crate) async fn bridge_ports(&self) -> Result<BTreeMap<String, (u32, u32)>, LinkError> {
        let links = self.all_links().await?;
        let up = links
            .into_iter()
            .filter(|link| link.header.flags.contains(LinkFlags::Up));
        let as_bridge_port = |attributes: Vec<LinkAttribute>| {
            let (mut name, mut bridge, mut mtu) = (None, None, None);
            for attribute in attributes {
                match attribute {
                    LinkAttribute::IfName(found) => name = Some(found),
                    LinkAttribute::Controller(found) => bridge = Some(found),
                    LinkAttribute::Mtu(found) => mtu = Some(found),
                    _ => {}
                }
            }
            Some((name?, (bridge?, mtu?)))
        };
        Ok(up
            .filter_map(|link| as_bridge_port(link.attributes))
            .collect())
    }

    /// Whether any link of this machine has the address.
    pub async fn is_local(&self, address: IpAddr) -> Result<bool, LinkError> {
        let all = self.all_addresses().await?;
        let mut attributes = all.iter().flat_map(|message| &message.attributes);
        let is_assigned = attributes.any(|attribute| match attribute {
            AddressAttribute::Local(ip) | AddressAttribute::Address(ip) => *ip == address,
            _ => false,
        });
        Ok(address.is_loopback() || is_assigned)
    }

    /// Removes each of a link's addresses for which `unwanted` returns true.
    pub(crate) async fn remove_addresses(
        &self,
        link: u32,
        unwanted: impl Fn(IpNet) -> bool,
    ) -> Result<(), LinkError> {
        let all = self.all_addresses().await?;
        for message in all
            .into_iter()
            .filter(|message| message.header.index == link)
        {
            if let Some(address) = address_of(&message).filter(|address| unwanted(*address)) {
                let removed = self.handle.address().del(message).execute().await;
                ignore_errno(removed, libc::EADDRNOTAVAIL)
                    .doing(|| format!("remove address {address}"))?;
            }
        }
        Ok(())
    }
}

pub(super) fn address_of(message: &AddressMessage) -> Option<IpNet> {
    let (mut local, mut address) = (None, None);
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Local(found) => local = Some(*found),
            AddressAttribute::Address(found) => address = Some(*found),
            _ => {}
        }
    }
    // If both attributes are present, `Address` may be that of a point-to-point peer.
    IpNet::new(local.or(address)?, message.header.prefix_len).ok()
}
