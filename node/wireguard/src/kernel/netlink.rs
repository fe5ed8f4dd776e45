//! Configures a WireGuard link by generic netlink, one blocking request at a time.

use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;

use ipnet::IpNet;
use netlink_packet_core::{
    Emitable, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
    ParseableParametrized,
};
use netlink_packet_generic::ctrl::nlas::GenlCtrlAttrs;
use netlink_packet_generic::ctrl::{GenlCtrl, GenlCtrlCmd};
use netlink_packet_generic::{GenlFamily, GenlHeader, GenlMessage};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr, WireguardAttribute,
    WireguardCmd, WireguardMessage, WireguardPeer, WireguardPeerAttribute, WireguardPeerFlags,
};
use netlink_sys::Socket;

use crate::config::Peer;
use crate::keys::PublicKey;

/// The most allowed IPs in one message. This keeps their list below netlink's limit of 64 KiB for
/// one attribute.
const RANGES_PER_MESSAGE: usize = 256;

pub(super) struct Netlink {
    socket: Socket,
    /// The ID of WireGuard's generic netlink family.
    family: u16,
    /// The link's interface index.
    link: u32,
}

impl Netlink {
    pub fn open(link: u32) -> io::Result<Self> {
        let socket = Socket::new(libc::NETLINK_GENERIC)?;
        socket.bind_auto()?;
        // Without this option, an error reply would echo the request, including the private key.
        socket.set_cap_ack(true)?;
        let query = GenlMessage::from_payload(GenlCtrl {
            cmd: GenlCtrlCmd::GetFamily,
            nlas: vec![GenlCtrlAttrs::FamilyName(
                WireguardMessage::family_name().to_owned(),
            )],
        });
        let attributes = request(&socket, query, NLM_F_REQUEST | NLM_F_ACK)?;
        let family = attributes
            .into_iter()
            .flat_map(|reply| reply.nlas)
            .find_map(|attribute| match attribute {
                GenlCtrlAttrs::FamilyId(id) => Some(id),
                _ => None,
            });
        let family = family.ok_or_else(|| io::Error::other("the kernel has no WireGuard"))?;
        Ok(Self {
            socket,
            family,
            link,
        })
    }

    fn call(
        &mut self,
        cmd: WireguardCmd,
        mut attributes: Vec<WireguardAttribute>,
        flags: u16,
    ) -> io::Result<Vec<WireguardMessage>> {
        attributes.push(WireguardAttribute::IfIndex(self.link));
        let mut message = GenlMessage::from_payload(WireguardMessage { cmd, attributes });
        message.set_resolved_family_id(self.family);
        request(&self.socket, message, NLM_F_REQUEST | flags)
    }

    pub fn set(&mut self, attributes: Vec<WireguardAttribute>) -> io::Result<()> {
        self.call(WireguardCmd::SetDevice, attributes, NLM_F_ACK)
            .map(drop)
    }

    pub fn endpoints(&mut self) -> io::Result<Vec<(PublicKey, SocketAddr)>> {
        let replies = self.call(WireguardCmd::GetDevice, Vec::new(), NLM_F_DUMP)?;
        let attributes = replies.into_iter().flat_map(|reply| reply.attributes);
        let peers = attributes.flat_map(|attribute| match attribute {
            WireguardAttribute::Peers(peers) => peers,
            _ => Vec::new(),
        });
        let endpoint = |peer: WireguardPeer| {
            let (mut key, mut endpoint) = (None, None);
            for attribute in peer.0 {
                match attribute {
                    WireguardPeerAttribute::PublicKey(bytes) => key = Some(PublicKey(bytes)),
                    WireguardPeerAttribute::Endpoint(address) => endpoint = Some(address),
                    _ => {}
                }
            }
            key.zip(endpoint)
        };
        Ok(peers.filter_map(endpoint).collect())
    }

    fn set_peer(&mut self, key: PublicKey, attribute: WireguardPeerAttribute) -> io::Result<()> {
        self.set_peer_with(key, vec![attribute])
    }

    fn set_peer_with(
        &mut self,
        key: PublicKey,
        mut attributes: Vec<WireguardPeerAttribute>,
    ) -> io::Result<()> {
        attributes.push(WireguardPeerAttribute::PublicKey(key.0));
        self.set(vec![WireguardAttribute::Peers(vec![WireguardPeer(
            attributes,
        )])])
    }

    pub fn remove_peer(&mut self, key: PublicKey) -> io::Result<()> {
        self.set_peer(
            key,
            WireguardPeerAttribute::Flags(WireguardPeerFlags::RemoveMe),
        )
    }

    pub fn set_endpoint(&mut self, key: PublicKey, endpoint: SocketAddr) -> io::Result<()> {
        self.set_peer(key, WireguardPeerAttribute::Endpoint(endpoint))
    }

    /// Replaces the peer's allowed IPs, and adds the peer if it is new.
    pub fn set_allowed_ips(&mut self, peer: &Peer) -> io::Result<()> {
        let ranges = |chunk: &[IpNet]| {
            WireguardPeerAttribute::AllowedIps(chunk.iter().map(allowed).collect())
        };
        let mut chunks = peer.allowed_ips.chunks(RANGES_PER_MESSAGE).map(ranges);
        let replace = WireguardPeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps);
        // The first message replaces the old ranges, and any further messages add to it.
        let mut first_message = Vec::from_iter(chunks.next());
        first_message.push(replace);
        self.set_peer_with(peer.key, first_message)?;
        chunks.try_for_each(|chunk| self.set_peer(peer.key, chunk))
    }
}

fn allowed(range: &IpNet) -> WireguardAllowedIp {
    let family = match range {
        IpNet::V4(_) => WireguardAddressFamily::Ipv4,
        IpNet::V6(_) => WireguardAddressFamily::Ipv6,
    };
    WireguardAllowedIp(vec![
        WireguardAllowedIpAttr::Family(family),
        WireguardAllowedIpAttr::IpAddr(range.network()),
        WireguardAllowedIpAttr::Cidr(range.prefix_len()),
    ])
}

/// Returns the replies up to the acknowledgement, or to the end of a dump.
fn request<F>(socket: &Socket, mut payload: GenlMessage<F>, flags: u16) -> io::Result<Vec<F>>
where
    F: GenlFamily + Emitable + ParseableParametrized<[u8], GenlHeader> + Debug,
{
    payload.finalize();
    let mut message = NetlinkMessage::from(payload);
    message.header.flags = flags;
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    socket.send(&bytes, 0)?;
    let mut replies = Vec::new();
    loop {
        let (datagram, _) = socket.recv_from_full()?;
        let mut rest = &datagram[..];
        while !rest.is_empty() {
            let reply =
                NetlinkMessage::<GenlMessage<F>>::deserialize(rest).map_err(io::Error::other)?;
            let length = (reply.header.length as usize).next_multiple_of(4).max(4);
            rest = rest.get(length..).unwrap_or_default();
            match reply.payload {
                NetlinkPayload::InnerMessage(reply) => replies.push(reply.payload),
                NetlinkPayload::Error(error) if error.code.is_some() => return Err(error.to_io()),
                _ => return Ok(replies),
            }
        }
    }
}
