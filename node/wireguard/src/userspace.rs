//! User-space WireGuard, using `boringtun` on a TUN device.
//!
//! The device and the socket both use segmentation offload. So a *burst*, up to 64 KiB of one TCP
//! stream, takes only a few system calls.
//!
//! Encrypted datagrams leave through the [`Underlay`], which has the UDP port and knows each peer's
//! next hop. If that hop is a relay, each datagram gets an *envelope*, a header that names its
//! sender and final recipient.

mod peers;
mod receiver;

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Tunn, TunnResult};
use parking_lot::{Mutex, RwLock};
use tun_rs::{DeviceBuilder, SyncDevice, VIRTIO_NET_HDR_LEN};

use crate::config::Peer;
use crate::device::{Device, Receiver, Underlay};
use crate::keys::{NodeId, PrivateKey};
use crate::message::RELAY_HEADER;
use crate::socket::BUFFER_BYTES;
use peers::Peers;

/// Above this many handshake checks per second, senders must first prove their address with a
/// cookie. A peer's handshake counts twice, because it is checked before its sender is known, and
/// again by that peer's tunnel.
const HANDSHAKES_PER_SECOND: u64 = 200;
/// The most handshakes from one address between two ticks, which are 250 ms apart. Each costs the
/// receiving thread a key exchange.
const HANDSHAKES_PER_SOURCE: u32 = 64;
/// The most addresses whose handshakes are counted between two ticks. At this limit, handshakes
/// from other addresses are refused, unless a peer is known to send from them.
const MAX_SOURCES: usize = 1024;
/// The most packets in a burst: 64 KiB at TCP's smallest usual segment size.
const MAX_BURST: usize = 128;
/// The size of the longest WireGuard control message. The overhead of a data message is smaller.
const HANDSHAKE_SIZE: usize = 148;

/// Creates a persistent TUN device. While no process is attached, the device drops its packets.
pub fn create_tun() -> io::Result<()> {
    attach()?.persist()
}

fn attach() -> io::Result<SyncDevice> {
    let builder = DeviceBuilder::new().name(crate::LINK).offload(true);
    builder.inherit_enable_state().build_sync()
}

/// Counts a handshake from `source`, and returns whether it is within the limits. `is_peer` tells
/// whether a peer sends from `source`, and is called only at the limit on addresses.
fn count_handshake(
    counts: &mut HashMap<IpAddr, u32>,
    source: IpAddr,
    is_peer: impl FnOnce() -> bool,
) -> bool {
    if counts.len() >= MAX_SOURCES && !counts.contains_key(&source) && !is_peer() {
        return false;
    }
    let count = counts.entry(source).or_default();
    *count += 1;
    *count <= HANDSHAKES_PER_SOURCE
}

pub(crate) struct UserSpace {
    tun: SyncDevice,
    limiter: Arc<RateLimiter>,
    handshakes: Mutex<HashMap<IpAddr, u32>>,
    peers: RwLock<Peers>,
}

impl UserSpace {
    pub fn open(key: PrivateKey) -> io::Result<Self> {
        let limiter = Arc::new(RateLimiter::new(
            &key.public().0.into(),
            HANDSHAKES_PER_SECOND,
        ));
        Ok(Self {
            tun: attach()?,
            peers: RwLock::new(Peers::new(key, limiter.clone())),
            limiter,
            handshakes: Mutex::default(),
        })
    }

    fn admit_handshake(&self, underlay: &Underlay, source: IpAddr) -> bool {
        let is_peer = || underlay.mesh.read().is_peer_source(source);
        count_handshake(&mut self.handshakes.lock(), source, is_peer)
    }

    /// Encrypts and sends the packets of one burst. They have the same destination, and all but
    /// the last have the same length. The datagrams are laid end to end in `out`, so that they can
    /// be sent together. The envelopes are present only if the hop is a relay:
    ///
    /// ```text
    /// | envelope | message | envelope | message | envelope | shorter message |
    /// |<- datagram_size -->|                                                 ^ end
    /// ```
    ///
    /// Returns `None` if nothing was sent, for example because the peer has no path.
    fn encrypt(&self, underlay: &Underlay, packets: &[&[u8]], out: &mut [u8]) -> Option<()> {
        let destination = Tunn::dst_address(packets.first()?)?;
        let peer = self.peers.read().by_address(destination)?;
        let hop = underlay.mesh.read().hop(peer.id)?;
        let envelope_size = if hop.envelope.is_some() {
            RELAY_HEADER
        } else {
            0
        };
        let mut tunnel = peer.tunnel.lock();
        let mut end = 0;
        let mut datagram_size = None;
        for packet in packets {
            let message_start = end + envelope_size;
            let result = tunnel.encapsulate(packet, &mut out[message_start..]);
            let TunnResult::WriteToNetwork(message) = result else {
                continue;
            };
            let length = message.len();
            if let Some(envelope) = hop.envelope {
                out[end..message_start].copy_from_slice(&envelope.header(length));
            }
            end = message_start + length;
            if datagram_size.is_none() {
                datagram_size = Some(envelope_size + length);
            }
        }
        drop(tunnel);
        // The size is still unset if no packet has produced a message.
        let datagram_size = datagram_size?;
        underlay.port.send(hop.endpoint, &out[..end], datagram_size);
        Some(())
    }
}

impl Device for UserSpace {
    fn configure(&self, peers: &[Peer]) -> io::Result<()> {
        self.peers.write().configure(peers);
        Ok(())
    }

    fn reset(&self, peer: NodeId) -> io::Result<()> {
        self.peers.write().reset(peer);
        Ok(())
    }

    fn tick(&self, underlay: &Underlay, _: u64) -> io::Result<()> {
        self.limiter.reset_count();
        self.handshakes.lock().clear();
        let peers = self.peers.read().all();
        let mut out = [0; HANDSHAKE_SIZE];
        for peer in peers {
            let result = peer.tunnel.lock().update_timers(&mut out);
            if let TunnResult::WriteToNetwork(message) = result
                && let Some(hop) = underlay.mesh.read().hop(peer.id)
            {
                underlay.port.send_one(hop, message);
            }
        }
        Ok(())
    }

    fn transmit(&self, underlay: &Underlay) -> io::Error {
        // These buffers take memory only for the pages that packets have touched.
        let mut buffers = Vec::from_iter((0..MAX_BURST).map(|_| vec![0; BUFFER_BYTES]));
        let mut burst = vec![0; VIRTIO_NET_HDR_LEN + BUFFER_BYTES];
        let mut sizes = [0; MAX_BURST];
        let mut out = Vec::new();
        loop {
            // Read one burst, and split it into one packet for each of the first `count` buffers.
            match self
                .tun
                .recv_multiple(&mut burst, &mut buffers, &mut sizes, 0)
            {
                Ok(count) => {
                    let filled = buffers.iter().zip(sizes).take(count);
                    let packets = Vec::from_iter(filled.map(|(buffer, size)| &buffer[..size]));
                    // `boringtun` may write a handshake in place of a packet, so leave room.
                    let needed = packets
                        .iter()
                        .map(|packet| packet.len() + RELAY_HEADER + HANDSHAKE_SIZE);
                    out.resize(out.len().max(needed.sum()), 0);
                    self.encrypt(underlay, &packets, &mut out);
                }
                Err(error) if error.raw_os_error().is_some_and(|code| code != libc::EINTR) => {
                    return error;
                }
                // Ignore other errors: a pod can send a burst that cannot be split.
                Err(_) => {}
            }
        }
    }

    fn receiver<'a>(&'a self, underlay: &'a Underlay) -> Receiver<'a> {
        let mut receiver = receiver::Decrypter::new(self, underlay);
        Box::new(move |messages| receiver.deliver(messages))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(number: usize) -> IpAddr {
        IpAddr::from(u32::try_from(number).unwrap().to_be_bytes())
    }

    #[test]
    fn the_limit_on_addresses_refuses_only_new_ones() {
        let mut counts = HashMap::new();
        for number in 0..MAX_SOURCES {
            assert!(count_handshake(&mut counts, address(number), || false));
        }
        let stranger = address(MAX_SOURCES);
        assert!(!count_handshake(&mut counts, stranger, || false));
        assert!(count_handshake(&mut counts, address(0), || false));
        assert_eq!(counts.len(), MAX_SOURCES);
    }

    #[test]
    fn a_peer_is_exempt_from_the_limit_on_addresses_but_not_from_its_own() {
        let mut counts = HashMap::new();
        for number in 0..MAX_SOURCES {
            assert!(count_handshake(&mut counts, address(number), || false));
        }
        let peer = address(MAX_SOURCES);
        for _ in 0..HANDSHAKES_PER_SOURCE {
            assert!(count_handshake(&mut counts, peer, || true));
        }
        assert!(!count_handshake(&mut counts, peer, || true));
        // The limit on addresses still holds, although the peer has exceeded it.
        let stranger = address(MAX_SOURCES + 1);
        assert!(!count_handshake(&mut counts, stranger, || false));
    }
}
