//! Decrypts the WireGuard messages of one socket, and writes their packets to the TUN device.
//! Consecutive packets of one TCP stream are coalesced into a *burst*, which takes a single write.

use std::net::IpAddr;

use boringtun::noise::{Packet, TunnResult};
use tun_rs::{GROTable, VIRTIO_NET_HDR_LEN};

use super::peers::Peer;
use super::{HANDSHAKE_SIZE, UserSpace};
use crate::device::Underlay;
use crate::mesh::Hop;
use crate::socket::BUFFER_BYTES;

/// The most packets that are written to the device together.
const BATCH: usize = 64;

pub(super) struct Decrypter<'a> {
    device: &'a UserSpace,
    /// The UDP port, and the paths to the peers.
    underlay: &'a Underlay,
    /// Reusable buffers. The first `count` hold a packet each, after room for the virtio header.
    packets: Vec<Vec<u8>>,
    count: usize,
    scratch: Vec<u8>,
    bursts: GROTable,
}

impl<'a> Decrypter<'a> {
    pub fn new(device: &'a UserSpace, underlay: &'a Underlay) -> Self {
        Self {
            device,
            underlay,
            packets: Vec::new(),
            count: 0,
            scratch: vec![0; BUFFER_BYTES + HANDSHAKE_SIZE],
            bursts: GROTable::default(),
        }
    }

    /// Decrypts the messages and writes their packets. Each `Hop` is the route for a reply to that
    /// message, either direct or through a relay.
    pub fn deliver(&mut self, messages: &[(&[u8], Hop)]) {
        for batch in messages.chunks(BATCH) {
            for (message, reply_hop) in batch {
                self.decrypt(message, *reply_hop);
            }
            let packets = &mut self.packets[..self.count];
            self.count = 0;
            // The write fails while the link is down, or if the kernel rejects a packet.
            _ = (self.device.tun).send_multiple(&mut self.bursts, packets, VIRTIO_NET_HDR_LEN);
        }
    }

    /// Handles one message, and appends its IP packet, if any, to `packets`. The return type exists
    /// only so that `?` can drop the message.
    fn decrypt(&mut self, message: &[u8], reply_hop: Hop) -> Option<()> {
        let remote_ip = reply_hop.endpoint.remote.ip();
        let (port, source) = (&self.underlay.port, Some(remote_ip));
        // Step 1: parse the message, and apply the rate limits for handshakes.
        let parsed = match self
            .device
            .limiter
            .verify_packet(source, message, &mut self.scratch)
        {
            Ok(parsed) => parsed,
            // There are too many handshakes, so the sender must prove its address with a cookie.
            Err(TunnResult::WriteToNetwork(cookie)) => {
                port.send_one(reply_hop, cookie);
                return None;
            }
            Err(_) => return None,
        };
        if matches!(parsed, Packet::HandshakeInit(_))
            && !self.device.admit_handshake(self.underlay, remote_ip)
        {
            return None;
        }
        // Step 2: find the sender, and let the sender's tunnel process the message.
        let peer = self.device.peers.read().sender(&parsed)?;
        let result = peer
            .tunnel
            .lock()
            .decapsulate(source, message, &mut self.scratch);
        let (packet, inner_source): (_, IpAddr) = match result {
            TunnResult::WriteToTunnelV4(packet, ip) => (packet, ip.into()),
            TunnResult::WriteToTunnelV6(packet, ip) => (packet, ip.into()),
            // A handshake message needs a reply, and may have completed a session.
            TunnResult::WriteToNetwork(reply) => {
                port.send_one(reply_hop, reply);
                return self.send_queued(&peer);
            }
            // A data message without a packet is a keepalive, which may confirm a new session.
            TunnResult::Done if matches!(parsed, Packet::PacketData(_)) => {
                return self.send_queued(&peer);
            }
            TunnResult::Done | TunnResult::Err(_) => return None,
        };
        // Step 3: queue the decrypted packet. Its source must be among the peer's allowed IPs.
        if self.device.peers.read().owner(inner_source)? != peer.id {
            return None;
        }
        if self.count == self.packets.len() {
            // A burst is assembled in the buffer of its first packet, so every buffer needs room
            // for a whole burst.
            self.packets.push(Vec::with_capacity(
                2 * VIRTIO_NET_HDR_LEN + BUFFER_BYTES - 1,
            ));
        }
        let buffer = &mut self.packets[self.count];
        buffer.clear();
        buffer.resize(VIRTIO_NET_HDR_LEN, 0);
        buffer.extend_from_slice(packet);
        self.count += 1;
        Some(())
    }

    /// Sends the packets that waited for a handshake.
    fn send_queued(&mut self, peer: &Peer) -> Option<()> {
        let hop = self.underlay.mesh.read().hop(peer.id)?;
        let mut tunnel = peer.tunnel.lock();
        while let TunnResult::WriteToNetwork(message) =
            tunnel.decapsulate(None, &[], &mut self.scratch)
        {
            self.underlay.port.send_one(hop, message);
        }
        Some(())
    }
}
