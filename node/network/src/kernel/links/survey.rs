//! Lists the machine's network interfaces, with their addresses and directly attached networks.
//! `Links` is the netlink connection through which they are read.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use rtnetlink::packet_route::address::{AddressHeaderFlags, AddressScope};
use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags, LinkLayerType};

use super::drift::address_of;
use super::{LinkError, Links};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Interface {
    pub index: u32,
    pub name: String,
    pub mtu: u32,
    /// The MAC address, if the link uses ARP or NDP. Ethernet does; WireGuard and PPP do not.
    pub mac: Option<[u8; 6]>,
    /// Whether the link is up and has a carrier.
    pub is_running: bool,
    /// The permanent addresses of global scope.
    pub addresses: Vec<IpAddr>,
    /// The addresses that may soon disappear: IPv6 privacy addresses, and addresses that are
    /// flagged as deprecated, as a virtual IP may be.
    pub transient: Vec<IpAddr>,
    /// The networks that the link reaches without a gateway. Empty if `mac` is `None`.
    pub segments: Vec<IpNet>,
}

impl Interface {
    pub fn has(&self, address: IpAddr) -> bool {
        self.addresses.contains(&address) || self.transient.contains(&address)
    }

    /// Whether `address` is on one of the link's directly attached networks.
    pub fn is_neighbour_of(&self, address: IpAddr) -> bool {
        self.segments
            .iter()
            .any(|segment| segment.contains(&address))
    }
}

impl Links {
    pub async fn interfaces(&self) -> Result<Vec<Interface>, LinkError> {
        let mut by_index = BTreeMap::new();
        for link in self.all_links().await? {
            let (index, flags) = (link.header.index, link.header.flags);
            let has_neighbours = link.header.link_layer_type == LinkLayerType::Ether
                && !flags.contains(LinkFlags::NoArp);
            let mut interface = Interface {
                index,
                is_running: flags.contains(LinkFlags::Up | LinkFlags::LowerUp),
                ..Interface::default()
            };
            for attribute in link.attributes {
                match attribute {
                    LinkAttribute::IfName(name) => interface.name = name,
                    LinkAttribute::Mtu(mtu) => interface.mtu = mtu,
                    LinkAttribute::Address(mac) if has_neighbours => {
                        interface.mac = mac.try_into().ok()
                    }
                    _ => {}
                }
            }
            by_index.insert(index, interface);
        }
        for message in self.all_addresses().await? {
            let (Some(link), Some(address)) = (
                by_index.get_mut(&message.header.index),
                address_of(&message),
            ) else {
                continue;
            };
            let has = |flag| message.header.flags.contains(flag);
            // For IPv6, the flag `Secondary` marks privacy addresses.
            let is_temporary = address.addr().is_ipv6() && has(AddressHeaderFlags::Secondary);
            if is_temporary || has(AddressHeaderFlags::Deprecated) {
                link.transient.push(address.addr());
            } else if message.header.scope == AddressScope::Universe {
                link.addresses.push(address.addr());
            }
        }
        for route in self
            .routes()
            .await?
            .iter()
            .filter(|route| route.via.is_none())
        {
            let is_link_local =
                matches!(route.to.addr(), IpAddr::V6(ip) if ip.is_unicast_link_local());
            let link = route.link.and_then(|index| by_index.get_mut(&index));
            if let Some(link) = link.filter(|link| link.mac.is_some() && !is_link_local) {
                link.segments.push(route.to);
            }
        }
        Ok(by_index.into_values().collect())
    }
}
