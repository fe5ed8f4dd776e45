//! A packet socket for one EtherType on one network interface. A machine uses such sockets to take
//! part in electing the owner of a virtual IP, and to answer ARP requests for that IP. The socket
//! sees frames before any firewall does.

use std::io::{self, Read as _};
use std::net::{Ipv6Addr, UdpSocket};
use std::os::fd::AsRawFd as _;

use socket2::{Domain, SockFilter, Socket, Type};
use tokio::io::unix::AsyncFd;

use super::frames::{self, ReceivedFrame};

/// The most frames that one call of `receive` reads, so that a flood does not delay the frames that
/// this machine has to send.
const MAX_BATCH: usize = 256;
const MAX_FRAME_BYTES: usize = 1514;

pub(super) struct PacketSocket(AsyncFd<Socket>);

impl PacketSocket {
    #[allow(unsafe_code)]
    pub fn open(interface_index: u32, ether_type: u16) -> io::Result<Self> {
        // The socket is created without a protocol, so that it receives nothing until it has its
        // filter and is bound.
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), None)?;
        socket.attach_filter(&filter(ether_type))?;
        let address = libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as u16,
            sll_protocol: ether_type.to_be(),
            sll_ifindex: interface_index.cast_signed(),
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 0,
            sll_addr: [0; 8],
        };
        let (pointer, length) = ((&raw const address).cast(), size_of_val(&address) as u32);
        // SAFETY: the pointer and the length are those of `address`, which outlives the call.
        if unsafe { libc::bind(socket.as_raw_fd(), pointer, length) } != 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: a `Socket` keeps the same open file descriptor until it is dropped.
        Ok(Self(unsafe { AsyncFd::register(socket) }?))
    }

    /// Sends a frame of any EtherType. Errors are ignored, because the election and ARP both
    /// tolerate lost frames.
    pub fn send(&self, frame: &[u8]) {
        let _ = self.0.get_ref().send(frame);
    }

    pub async fn readable(&self) {
        match self.0.readable().await {
            Ok(mut ready) => ready.clear_ready(),
            Err(_) => std::future::pending().await,
        }
    }

    /// Returns the frames that have arrived, without waiting.
    pub fn receive(&self) -> Vec<ReceivedFrame> {
        let mut buffer = [0; MAX_FRAME_BYTES];
        let next = || {
            let length = self.0.get_ref().read(&mut buffer).ok()?;
            Some(frames::parse(&buffer[..length]))
        };
        std::iter::from_fn(next).take(MAX_BATCH).flatten().collect()
    }
}

/// Builds the BPF program that drops frames for other hosts or other VLANs, and all IPv6 packets
/// except neighbour solicitations.
fn filter(ether_type: u16) -> Vec<SockFilter> {
    const LOAD_BYTE: u16 = 0x30;
    const JUMP_IF: u16 = 0x15;
    const RETURN: u16 = 0x06;
    const MUST_EQUAL: bool = true;
    const MUST_DIFFER: bool = false;
    let packet_type = (libc::SKF_AD_OFF + libc::SKF_AD_PKTTYPE).cast_unsigned();
    // Each check is a byte's offset, a value, and whether the byte must equal it or differ from it.
    let mut checks = vec![(packet_type, libc::PACKET_OTHERHOST, MUST_DIFFER)];
    if ether_type == frames::IPV6 {
        const NEXT_HEADER_OFFSET: u32 = 20;
        const ICMP_TYPE_OFFSET: u32 = 54;
        const ICMPV6: u8 = 58;
        checks.push((NEXT_HEADER_OFFSET, ICMPV6, MUST_EQUAL));
        checks.push((ICMP_TYPE_OFFSET, frames::SOLICITATION, MUST_EQUAL));
    }
    let check = |(offset, value, must_equal): (u32, u8, bool)| {
        [
            SockFilter::new(LOAD_BYTE, 0, 0, offset),
            // If the check passes, jump over the next instruction, which drops the frame.
            SockFilter::new(
                JUMP_IF,
                must_equal.into(),
                (!must_equal).into(),
                value.into(),
            ),
            SockFilter::new(RETURN, 0, 0, 0),
        ]
    };
    let accept = SockFilter::new(RETURN, 0, 0, MAX_FRAME_BYTES as u32);
    checks.into_iter().flat_map(check).chain([accept]).collect()
}

/// Joins the solicited-node multicast group of `address`. While the returned socket is open, the
/// interface and its switch deliver the neighbour solicitations for `address`.
pub(super) fn join_solicited_group(
    interface_index: u32,
    address: Ipv6Addr,
) -> io::Result<UdpSocket> {
    let prefix = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0).to_bits();
    let low_24_bits = address.to_bits() & 0xff_ffff;
    let socket = UdpSocket::from(Socket::new(Domain::IPV6, Type::DGRAM, None)?);
    socket.join_multicast_v6(&Ipv6Addr::from_bits(prefix | low_24_bits), interface_index)?;
    Ok(socket)
}
