//! Sends and receives on WireGuard's port: through a UDP socket, or through a raw socket if the
//! kernel's WireGuard has bound the port.

mod open;

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd as _;

use nix::errno::Errno;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg,
};

pub(crate) use open::{Port, loopback};

const UDP_HEADER: usize = 8;
/// The kernel's limits for one send with segmentation offload, in which the kernel splits one
/// buffer into several datagrams.
const MAX_SEGMENTS: usize = 64;
const MAX_SEND_BYTES: usize = 65_000;
/// The space for the control messages of one receive.
const CONTROL_BYTES: usize = 128;
/// A buffer size that fits any datagram with its headers.
pub(crate) const BUFFER_BYTES: usize = 1 << 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub remote: SocketAddr,
    /// The local address that the peer sends to. Replies must come from it, or a NAT drops them.
    pub local: Option<IpAddr>,
}

impl From<SocketAddr> for Endpoint {
    fn from(remote: SocketAddr) -> Self {
        Self {
            remote,
            local: None,
        }
    }
}

/// Datagrams from one source that the kernel has coalesced, each `size` bytes long except the last.
pub(crate) struct Received<'a> {
    pub from: Endpoint,
    pub bytes: &'a [u8],
    pub size: usize,
}

pub(crate) struct Socket {
    inner: socket2::Socket,
    /// The source port, if this is a raw socket, for which the UDP header must be written by hand.
    raw_port: Option<u16>,
}

impl Socket {
    /// Blocks until a datagram arrives.
    pub fn receive<'a>(&self, buffer: &'a mut [u8]) -> io::Result<Received<'a>> {
        let mut control_buffer = [0_u8; CONTROL_BYTES].to_vec();
        let mut parts = [IoSliceMut::new(buffer)];
        let (fd, flags) = (self.inner.as_raw_fd(), MsgFlags::empty());
        let message = recvmsg::<SockaddrStorage>(fd, &mut parts, Some(&mut control_buffer), flags)?;
        let details = ReceiveDetails::parse(message.cmsgs()?);
        let source = message.address.and_then(socket_address);
        let mut remote = source.ok_or(Errno::EINVAL)?;
        let length = message.bytes;
        let mut bytes = &buffer[..length];
        if self.raw_port.is_some() {
            let (source_port, payload) = split_raw_packet(bytes, remote.is_ipv4())?;
            remote.set_port(source_port);
            bytes = payload;
        }
        Ok(Received {
            from: Endpoint {
                remote,
                local: details.local,
            },
            bytes,
            size: details.datagram_size.unwrap_or(bytes.len()).max(1),
        })
    }

    /// Sends `bytes` as datagrams of `datagram_size` bytes. It never blocks: a datagram that cannot
    /// be sent is lost, as on any link.
    pub fn send(&self, to: Endpoint, bytes: &[u8], datagram_size: usize) {
        let datagram_size = datagram_size.max(1);
        let datagrams_per_batch = (MAX_SEND_BYTES / datagram_size).clamp(1, MAX_SEGMENTS);
        for batch in bytes.chunks(datagram_size * datagrams_per_batch) {
            let can_offload = self.raw_port.is_none() && batch.len() > datagram_size;
            if can_offload {
                let sent = self.send_once(to, batch, Some(datagram_size as u16));
                if sent.is_ok() {
                    continue;
                }
                // Offload fails on some devices, and for datagrams that must be fragmented.
            }
            for datagram in batch.chunks(datagram_size) {
                self.send_datagram(to, datagram);
            }
        }
    }

    fn send_datagram(&self, to: Endpoint, datagram: &[u8]) {
        let sent = self.send_once(to, datagram, None);
        if sent.is_err() && to.local.is_some() {
            // The local address may have been removed, so let the kernel choose one.
            let without_local = Endpoint { local: None, ..to };
            _ = self.send_once(without_local, datagram, None);
        }
    }

    /// Makes one system call. With `offload_size`, the kernel splits `bytes` into datagrams of that
    /// size. Otherwise `bytes` is one datagram.
    fn send_once(
        &self,
        to: Endpoint,
        bytes: &[u8],
        offload_size: Option<u16>,
    ) -> nix::Result<usize> {
        let mut address = to.remote;
        let mut udp_header = Vec::new();
        if let Some(source_port) = self.raw_port {
            let length = (UDP_HEADER + bytes.len()) as u16;
            // The checksum is optional over IPv4, and the kernel fills it in over IPv6.
            let checksum = 0;
            let fields = [source_port, address.port(), length, checksum];
            udp_header.extend(fields.into_iter().flat_map(u16::to_be_bytes));
            // The address of a raw socket's destination has no port.
            address.set_port(0);
        }
        let mut control = Vec::new();
        if let Some(size) = &offload_size {
            control.push(ControlMessage::UdpGsoSegments(size));
        }
        // These select the source address. They are declared here because `control` borrows them.
        let ipv4_info;
        let ipv6_info;
        match to.local {
            Some(IpAddr::V4(local)) => {
                let s_addr = u32::from(local).to_be();
                ipv4_info = libc::in_pktinfo {
                    ipi_ifindex: 0,
                    ipi_spec_dst: libc::in_addr { s_addr },
                    ipi_addr: libc::in_addr { s_addr: 0 },
                };
                control.push(ControlMessage::Ipv4PacketInfo(&ipv4_info));
            }
            Some(IpAddr::V6(local)) => {
                let s6_addr = local.octets();
                ipv6_info = libc::in6_pktinfo {
                    ipi6_addr: libc::in6_addr { s6_addr },
                    ipi6_ifindex: 0,
                };
                control.push(ControlMessage::Ipv6PacketInfo(&ipv6_info));
            }
            None => {}
        }
        sendmsg(
            self.inner.as_raw_fd(),
            &[IoSlice::new(&udp_header), IoSlice::new(bytes)],
            &control,
            MsgFlags::MSG_DONTWAIT,
            Some(&SockaddrStorage::from(address)),
        )
    }
}

/// The facts that the kernel reports in the control messages of a receive.
#[derive(Default)]
struct ReceiveDetails {
    /// The address that the datagrams were sent to.
    local: Option<IpAddr>,
    /// The size of each datagram, if the kernel has coalesced several.
    datagram_size: Option<usize>,
}

impl ReceiveDetails {
    fn parse(control_messages: impl Iterator<Item = ControlMessageOwned>) -> Self {
        let mut details = Self::default();
        for message in control_messages {
            match message {
                ControlMessageOwned::Ipv4PacketInfo(info) => {
                    details.local = Some(Ipv4Addr::from(u32::from_be(info.ipi_addr.s_addr)).into());
                }
                ControlMessageOwned::Ipv6PacketInfo(info) => {
                    details.local = Some(info.ipi6_addr.s6_addr.into());
                }
                ControlMessageOwned::UdpGroSegments(size) => {
                    details.datagram_size = usize::try_from(size).ok();
                }
                _ => {}
            }
        }
        details
    }
}

fn socket_address(address: SockaddrStorage) -> Option<SocketAddr> {
    if let Some(v4) = address.as_sockaddr_in() {
        return Some(SocketAddr::from((v4.ip(), v4.port())));
    }
    let v6 = address.as_sockaddr_in6()?;
    Some(SocketAddr::from((v6.ip(), v6.port())))
}

/// Returns the source port and the UDP payload of a packet from a raw socket. Such a packet has the
/// UDP header, and for IPv4 also the IP header.
fn split_raw_packet(packet: &[u8], is_ipv4: bool) -> Result<(u16, &[u8]), Errno> {
    let udp_start = match packet.first() {
        // The low four bits are the length of the IPv4 header in 4-byte words.
        Some(first) if is_ipv4 => usize::from(first & 0xf) * 4,
        _ => 0,
    };
    let payload_start = udp_start + UDP_HEADER;
    let udp_header = packet.get(udp_start..payload_start).ok_or(Errno::EINVAL)?;
    let source_port = u16::from_be_bytes([udp_header[0], udp_header[1]]);
    Ok((source_port, &packet[payload_start..]))
}
