//! Reads how a network interface (a *link*) is connected: its kind, its veth peer, and what it is
//! attached to. [`Links`] is a netlink socket.

use rtnetlink::packet_route::link::{InfoKind, InfoPortKind, LinkAttribute, LinkInfo};

use super::{ErrorContext, LinkError, Links, query};

#[derive(Default)]
pub(crate) struct LinkDetails {
    pub kind: Option<InfoKind>,
    /// The index of a veth's other end, in that end's namespace.
    pub peer: Option<u32>,
    /// The kind of the link that this link is attached to, such as a bridge.
    pub port_of: Option<InfoPortKind>,
}

impl Links {
    /// Returns how the link with this index is connected, or `None` if there is no such link.
    pub(crate) async fn link_details(&self, index: u32) -> Result<Option<LinkDetails>, LinkError> {
        let link = query::link(self.handle.link().dump().match_ifindex(index)).await;
        let link = link.doing(|| format!("look up link {index}"))?;
        let Some(link) = link else { return Ok(None) };
        let mut found = LinkDetails::default();
        for attribute in link.attributes {
            match attribute {
                LinkAttribute::Link(peer) => found.peer = Some(peer),
                LinkAttribute::LinkInfo(all) => {
                    for info in all {
                        match info {
                            LinkInfo::Kind(kind) => found.kind = Some(kind),
                            LinkInfo::PortKind(kind) => found.port_of = Some(kind),
                            _ => {}
                        }
                    }
                }
                _ => {}
            }
        }
        Ok(Some(found))
    }
}
