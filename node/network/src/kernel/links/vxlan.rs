//! Maintains the VXLAN link, and its neighbour and forwarding database (FDB) entries for the other
//! nodes. Each other node needs both kinds of entry. For example, a packet for the pod range
//! 10.42.2.0/24 of the node 198.51.100.7 is sent like this:
//!
//! ```text
//! route            10.42.2.0/24       -> next hop 10.42.2.1
//! neighbour entry  10.42.2.1          -> MAC address 02:cc:0a:2a:02:00
//! FDB entry        02:cc:0a:2a:02:00  -> node 198.51.100.7
//! ```
//!
//! `Links` manages this node's network links through netlink. `.doing(...)` adds the name of the
//! failed operation to an error.

use std::collections::BTreeSet;
use std::net::IpAddr;

use caravel_net::Cidrs;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::link::{InfoData, InfoVxlan, LinkAttribute, LinkInfo, LinkMessage};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::{LinkVxlan, NeighbourMessageBuilder};

use super::{ErrorContext, LinkError, Links, ignore_errno, query};
use crate::peers::tunnel::{LINK, Remote, Tunnel, VNI, mac};
use crate::pods::ipam::gateway;

/// A neighbour entry or an FDB entry of the link.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    is_fdb: bool,
    mac: Vec<u8>,
    address: IpAddr,
}

impl Links {
    /// Creates the VXLAN link and returns its index. An existing link with other settings is
    /// replaced, because the kernel cannot change a link's settings. `ranges` are this node's pod
    /// CIDRs.
    pub(crate) async fn ensure_tunnel(
        &self,
        tunnel: &Tunnel,
        ranges: Cidrs,
        mtu: u32,
    ) -> Result<u32, LinkError> {
        let builder = LinkVxlan::new(LINK, VNI).port(tunnel.port).learning(false);
        let builder = match tunnel.address {
            // Behind NAT, the tunnel's address is not on this node, and so cannot be the source.
            IpAddr::V4(_) if !tunnel.is_local => builder,
            IpAddr::V4(address) => builder.local(address),
            IpAddr::V6(address) => builder.local6(address),
        };
        let wanted = builder.address(mac(ranges).to_vec()).down().build();
        let found = query::link(self.handle.link().dump().match_name(LINK)).await;
        let found = found.ok().flatten();
        if found.is_none_or(|found| immutable_settings(&found) != immutable_settings(&wanted)) {
            self.remove(LINK).await?;
            let created = self.handle.link().add(wanted).execute().await;
            created.doing(|| format!("create the VXLAN link {LINK}"))?;
        }
        let index = self
            .bring_up(LINK, mtu)
            .await
            .map_err(|error| match error {
                LinkError::Netlink { doing, source } => LinkError::Netlink {
                    doing: format!("{doing} on UDP port {}", tunnel.port),
                    source,
                },
                other => other,
            })?;
        // Give the link the first address of each pod range. That address becomes the source of the
        // packets that the node sends or masquerades through the tunnel, so replies take the tunnel
        // too.
        for range in ranges.iter() {
            self.add_address(index, gateway(range).into()).await?;
        }
        Ok(index)
    }

    /// Adds and removes entries until the link has exactly the entries for `remotes`, the other
    /// nodes' tunnel endpoints. Returns an error for each change that the kernel refused.
    pub(crate) async fn set_remotes(
        &self,
        link_index: u32,
        remotes: &BTreeSet<Remote>,
    ) -> Result<Vec<LinkError>, LinkError> {
        let entries = |remote: &Remote| {
            let fdb_entry = Entry {
                is_fdb: true,
                mac: remote.mac.to_vec(),
                address: remote.address,
            };
            let neighbour_entry = Entry {
                is_fdb: false,
                mac: remote.mac.to_vec(),
                address: remote.next_hop,
            };
            [fdb_entry, neighbour_entry]
        };
        // Start with all wanted entries. The first loop crosses off those that the kernel has, and
        // deletes unwanted ones. The second loop adds the entries that are still missing.
        let mut missing: BTreeSet<Entry> = remotes.iter().flat_map(entries).collect();
        let (neighbours, mut refused) = (self.handle.neighbour(), Vec::new());
        // The family `Unspec` lists the neighbour entries, and `Bridge` the FDB entries.
        for family in [AddressFamily::Unspec, AddressFamily::Bridge] {
            let listed = query::list(|| neighbours.dump().match_family(family).execute()).await;
            let all = listed.doing(|| "list neighbours".into())?;
            for found in all
                .into_iter()
                .filter(|neighbour| neighbour.header.ifindex == link_index)
            {
                let Some(existing) = parse_entry(&found) else {
                    continue;
                };
                let is_wanted = missing.remove(&existing);
                if !is_wanted {
                    let removed = ignore_errno(neighbours.del(found).execute().await, libc::ENOENT);
                    if let Err(error) = removed.doing(|| format!("remove an entry of {LINK}")) {
                        refused.push(error);
                    }
                }
            }
        }
        for Entry {
            is_fdb,
            mac,
            address,
        } in missing
        {
            let mut message = NeighbourMessageBuilder::new()
                .ifindex(link_index)
                .destination(address)
                .link_layer_address(&mac);
            if is_fdb {
                message = message
                    .family(AddressFamily::Bridge)
                    .flags(NeighbourFlags::Own);
            }
            let added = neighbours.replace(message.build()).execute().await;
            if let Err(error) = added.doing(|| format!("add {address} to {LINK}")) {
                refused.push(error);
            }
        }
        Ok(refused)
    }
}

/// Returns the link's settings that the kernel cannot change, for comparison.
fn immutable_settings(link: &LinkMessage) -> BTreeSet<String> {
    let mut settings = BTreeSet::new();
    for attribute in &link.attributes {
        let infos = match attribute {
            LinkAttribute::Address(mac) => {
                settings.insert(format!("{mac:?}"));
                continue;
            }
            LinkAttribute::LinkInfo(infos) => infos,
            _ => continue,
        };
        for info in infos {
            if let LinkInfo::Data(InfoData::Vxlan(all)) = info {
                use InfoVxlan::{Id, Local, Local6, Port};
                let fixed = all
                    .iter()
                    .filter(|setting| matches!(setting, Id(_) | Port(_) | Local(_) | Local6(_)));
                settings.extend(fixed.map(|setting| format!("{setting:?}")));
            }
        }
    }
    settings
}

/// Parses an entry. Returns `None` for an entry that the kernel created itself, such as that of a
/// multicast group.
fn parse_entry(message: &NeighbourMessage) -> Option<Entry> {
    let (mut mac, mut address) = (None, None);
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::LinkLayerAddress(found) => mac = Some(found.clone()),
            NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => {
                address = Some((*ip).into())
            }
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => {
                address = Some((*ip).into())
            }
            _ => {}
        }
    }
    let is_fdb = message.header.family == AddressFamily::Bridge;
    let is_ours = is_fdb || message.header.state == NeighbourState::Permanent;
    is_ours.then_some(Entry {
        is_fdb,
        mac: mac?,
        address: address?,
    })
}
