//! Opens the sockets on WireGuard's port. Raw sockets and large buffers need privileges, so the
//! sockets are opened before the process drops its privileges.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd as _;

use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Protocol, SockFilter, Type};

use super::{Endpoint, Socket, UDP_HEADER};
use crate::config::Implementation;
use crate::mesh::Hop;
use crate::message::FIRST_CARAVEL_TYPE;

/// The socket buffer size, which holds about 30 ms of traffic on a gigabit link. With the kernel's
/// default, packets are lost whenever the process waits for a CPU.
const QUEUE_BYTES: usize = 4 << 20;

/// WireGuard's port, in both IP families.
pub(crate) struct Port {
    ipv4: Socket,
    /// `None` on a kernel without IPv6.
    ipv6: Option<Socket>,
}

impl Port {
    pub fn open(implementation: Implementation, port: u16) -> io::Result<Self> {
        let open_at = |ip: IpAddr| match implementation {
            Implementation::Kernel => open_raw(SocketAddr::new(ip, port)),
            Implementation::UserSpace => open_udp(SocketAddr::new(ip, port), None),
        };
        let ipv6 = match open_at(Ipv6Addr::UNSPECIFIED.into()) {
            Ok(socket) => Some(socket),
            Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => None,
            Err(error) => return Err(error),
        };
        let ipv4 = open_at(Ipv4Addr::UNSPECIFIED.into())?;
        Ok(Self { ipv4, ipv6 })
    }

    pub fn sockets(&self) -> impl Iterator<Item = &Socket> {
        std::iter::once(&self.ipv4).chain(&self.ipv6)
    }

    /// Sends `bytes` as datagrams of `datagram_size`, on the socket of the destination's IP family.
    pub fn send(&self, to: Endpoint, bytes: &[u8], datagram_size: usize) {
        match &self.ipv6 {
            Some(ipv6) if to.remote.is_ipv6() => ipv6.send(to, bytes, datagram_size),
            _ => self.ipv4.send(to, bytes, datagram_size),
        }
    }

    /// Sends one datagram to a peer, with a relay header if the hop goes through another node.
    pub fn send_one(&self, hop: Hop, datagram: &[u8]) {
        let wrapped = hop.envelope.map(|envelope| envelope.wrap(datagram));
        let bytes = wrapped.as_deref().unwrap_or(datagram);
        self.send(hop.endpoint, bytes, bytes.len());
    }
}

/// Opens a socket that receives on every address of 127.0.0.0/8, and returns it with its port.
pub(crate) fn loopback() -> io::Result<(Socket, u16)> {
    // The socket is bound to the loopback device and not to one address. The kernel picks the port.
    let socket = open_udp((Ipv4Addr::UNSPECIFIED, 0).into(), Some("lo"))?;
    let address = socket.inner.local_addr()?.as_socket();
    Ok((socket, address.map_or(0, |address| address.port())))
}

fn open_udp(address: SocketAddr, device: Option<&str>) -> io::Result<Socket> {
    let inner = new_socket(address, Type::DGRAM)?;
    if address.is_ipv6() {
        inner.set_only_v6(true)?;
    }
    if let Some(device) = device {
        inner.bind_device(Some(device.as_bytes()))?;
    }
    // UDP GRO returns several datagrams in one read. It is only an optimization, so it may fail.
    _ = setsockopt(&inner, sockopt::UdpGroSegment, &true);
    inner.bind(&address.into())?;
    Ok(Socket {
        inner,
        raw_port: None,
    })
}

/// Opens a raw socket for a port that the kernel's WireGuard has bound. It receives a copy of the
/// datagrams that are Caravel's own: pings, pongs and relayed messages.
fn open_raw(address: SocketAddr) -> io::Result<Socket> {
    const UDP_CHECKSUM_OFFSET: i32 = 6;
    let inner = new_socket(address, Type::RAW)?;
    inner.attach_filter(&caravel_datagram_filter(address))?;
    if address.is_ipv6() {
        // Let the kernel compute the UDP checksum.
        set_option(
            &inner,
            libc::IPPROTO_IPV6,
            libc::IPV6_CHECKSUM,
            UDP_CHECKSUM_OFFSET,
        )?;
    }
    Ok(Socket {
        inner,
        raw_port: Some(address.port()),
    })
}

/// Returns a classic BPF program that accepts a datagram if it is sent to the port of `address`,
/// and if its message type, the first byte of the payload, is one of Caravel's.
fn caravel_datagram_filter(address: SocketAddr) -> [SockFilter; 7] {
    use libc::{
        BPF_B, BPF_H, BPF_IMM, BPF_IND, BPF_JEQ, BPF_JGE, BPF_JMP, BPF_LD, BPF_LDX, BPF_MSH,
        BPF_RET,
    };
    const DESTINATION_PORT_OFFSET: u32 = 2;
    let statement = |code: u32, operand: u32| SockFilter::new(code as u16, 0, 0, operand);
    // Compares the loaded value with `operand`, and skips some instructions if the test fails.
    let skip_unless = |skipped: u8, test: u32, operand: u32| {
        SockFilter::new((BPF_JMP | test) as u16, 0, skipped, operand)
    };
    // This instruction puts the offset of the UDP header into the index register. On an IPv4 raw
    // socket, that is the length of the IP header. On an IPv6 one, the UDP header comes first.
    let locate_udp_header = if address.is_ipv4() {
        statement(BPF_LDX | BPF_B | BPF_MSH, 0)
    } else {
        statement(BPF_LDX | BPF_IMM, 0)
    };
    let load_port = statement(BPF_LD | BPF_H | BPF_IND, DESTINATION_PORT_OFFSET);
    let load_message_type = statement(BPF_LD | BPF_B | BPF_IND, UDP_HEADER as u32);
    // The operand of a return is the number of bytes to keep.
    let accept = statement(BPF_RET, u32::MAX);
    let discard = statement(BPF_RET, 0);
    // Both skips lead to `discard`.
    [
        locate_udp_header,
        load_port,
        skip_unless(3, BPF_JEQ, address.port().into()),
        load_message_type,
        skip_unless(1, BPF_JGE, FIRST_CARAVEL_TYPE.into()),
        accept,
        discard,
    ]
}

/// Creates a socket with large buffers, which reports the local address of each received datagram.
fn new_socket(address: SocketAddr, kind: Type) -> io::Result<socket2::Socket> {
    let socket = socket2::Socket::new(Domain::for_address(address), kind, Some(Protocol::UDP))?;
    if address.is_ipv4() {
        setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?;
        // Let routers fragment, as the kernel's WireGuard does: many paths filter the ICMP errors
        // that path MTU discovery needs.
        set_option(
            &socket,
            libc::IPPROTO_IP,
            libc::IP_MTU_DISCOVER,
            libc::IP_PMTUDISC_DONT,
        )?;
    } else {
        setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
    }
    // Both calls fail in a user namespace, where the default sizes remain.
    _ = setsockopt(&socket, sockopt::RcvBufForce, &QUEUE_BYTES);
    _ = setsockopt(&socket, sockopt::SndBufForce, &QUEUE_BYTES);
    Ok(socket)
}

/// Sets an integer socket option by its raw constants.
#[allow(unsafe_code)]
fn set_option(socket: &socket2::Socket, level: i32, name: i32, value: i32) -> io::Result<()> {
    let (pointer, length) = (
        (&raw const value).cast(),
        size_of::<i32>() as libc::socklen_t,
    );
    // SAFETY: the pointer and the length are those of `value`, which outlives the call.
    let result = unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, pointer, length) };
    nix::Error::result(result)?;
    Ok(())
}
