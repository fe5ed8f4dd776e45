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
/// The kernel's limits for one send with segmentation offload.
const MAX_SEGMENTS: usize = 64;
const MAX_SEND: usize = 65_000;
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
        let mut control = [0_u8; 128].to_vec();
        let mut parts = [IoSliceMut::new(buffer)];
        let (fd, flags) = (self.inner.as_raw_fd(), MsgFlags::empty());
        let message = recvmsg::<SockaddrStorage>(fd, &mut parts, Some(&mut control), flags)?;
        let (mut local, mut size) = (None, None);
        for control in message.cmsgs()? {
            match control {
                ControlMessageOwned::Ipv4PacketInfo(info) => {
                    local = Some(Ipv4Addr::from(u32::from_be(info.ipi_addr.s_addr)).into());
                }
                ControlMessageOwned::Ipv6PacketInfo(info) => {
                    local = Some(info.ipi6_addr.s6_addr.into());
                }
                ControlMessageOwned::UdpGroSegments(bytes) => size = usize::try_from(bytes).ok(),
                _ => {}
            }
        }
        let source = message.address.and_then(|address| {
            let ipv4 = address
                .as_sockaddr_in()
                .map(|v4| (v4.ip(), v4.port()).into());
            ipv4.or(address
                .as_sockaddr_in6()
                .map(|v6| (v6.ip(), v6.port()).into()))
        });
        let (mut remote, length): (SocketAddr, _) = (source.ok_or(Errno::EINVAL)?, message.bytes);
        let mut bytes = &buffer[..length];
        if self.raw_port.is_some() {
            // A raw socket delivers the UDP header, and for IPv4 also the IP header, whose first
            // byte gives its length in 4-byte words.
            let ipv4_first_byte = bytes.first().filter(|_| remote.is_ipv4());
            let ip_header = ipv4_first_byte.map_or(0, |first| usize::from(first & 0xf) * 4);
            let udp = bytes
                .get(ip_header..ip_header + UDP_HEADER)
                .ok_or(Errno::EINVAL)?;
            remote.set_port(u16::from_be_bytes([udp[0], udp[1]]));
            bytes = &bytes[ip_header + UDP_HEADER..];
        }
        Ok(Received {
            from: Endpoint { remote, local },
            bytes,
            size: size.unwrap_or(bytes.len()).max(1),
        })
    }

    /// Sends `bytes` as datagrams of `size` bytes. Never blocks: what cannot be sent is lost, as on any link.
    pub fn send(&self, to: Endpoint, bytes: &[u8], size: usize) {
        let size = size.max(1);
        for batch in bytes.chunks(size * (MAX_SEND / size).clamp(1, MAX_SEGMENTS)) {
            // Offload fails on some devices, and for datagrams that must be fragmented.
            let offloads = self.raw_port.is_none() && batch.len() > size;
            if offloads && self.send_once(to, batch, Some(size as u16)).is_ok() {
                continue;
            }
            for datagram in batch.chunks(size) {
                if self.send_once(to, datagram, None).is_err() && to.local.is_some() {
                    // The local address may have been removed, so let the kernel choose one.
                    _ = self.send_once(to.remote.into(), datagram, None);
                }
            }
        }
    }

    fn send_once(&self, to: Endpoint, bytes: &[u8], size: Option<u16>) -> nix::Result<usize> {
        let (mut address, mut header) = (to.remote, Vec::new());
        if let Some(port) = self.raw_port {
            // The UDP checksum is left at 0. It is optional over IPv4, and the kernel fills it in
            // over IPv6.
            let fields = [port, address.port(), (UDP_HEADER + bytes.len()) as u16, 0];
            header.extend(fields.into_iter().flat_map(u16::to_be_bytes));
            address.set_port(0);
        }
        let (ipv4, ipv6);
        let mut control = Vec::from_iter(size.as_ref().map(ControlMessage::UdpGsoSegments));
        match to.local {
            Some(IpAddr::V4(local)) => {
                let s_addr = u32::from(local).to_be();
                ipv4 = libc::in_pktinfo {
                    ipi_ifindex: 0,
                    ipi_spec_dst: libc::in_addr { s_addr },
                    ipi_addr: libc::in_addr { s_addr: 0 },
                };
                control.push(ControlMessage::Ipv4PacketInfo(&ipv4));
            }
            Some(IpAddr::V6(local)) => {
                let s6_addr = local.octets();
                ipv6 = libc::in6_pktinfo {
                    ipi6_addr: libc::in6_addr { s6_addr },
                    ipi6_ifindex: 0,
                };
                control.push(ControlMessage::Ipv6PacketInfo(&ipv6));
            }
            None => {}
        }
        sendmsg(
            self.inner.as_raw_fd(),
            &[IoSlice::new(&header), IoSlice::new(bytes)],
            &control,
            MsgFlags::MSG_DONTWAIT,
            Some(&SockaddrStorage::from(address)),
        )
    }
}
