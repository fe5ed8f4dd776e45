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
        let open = |any: IpAddr| match implementation {
            Implementation::Kernel => raw((any, port).into()),
            Implementation::UserSpace => udp((any, port).into(), None),
        };
        let ipv6 = match open(Ipv6Addr::UNSPECIFIED.into()) {
            Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => None,
            result => Some(result?),
        };
        let ipv4 = open(Ipv4Addr::UNSPECIFIED.into())?;
        Ok(Self { ipv4, ipv6 })
    }

    pub fn sockets(&self) -> impl Iterator<Item = &Socket> {
        std::iter::once(&self.ipv4).chain(&self.ipv6)
    }

    /// Like [`Socket::send`], on the socket of the destination's IP family.
    pub fn send(&self, to: Endpoint, bytes: &[u8], size: usize) {
        match &self.ipv6 {
            Some(ipv6) if to.remote.is_ipv6() => ipv6.send(to, bytes, size),
            _ => self.ipv4.send(to, bytes, size),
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
    let socket = udp((Ipv4Addr::UNSPECIFIED, 0).into(), Some("lo"))?;
    let address = socket.inner.local_addr()?.as_socket();
    Ok((socket, address.map_or(0, |address| address.port())))
}

fn udp(address: SocketAddr, device: Option<&str>) -> io::Result<Socket> {
    let inner = new(address, Type::DGRAM)?;
    if address.is_ipv6() {
        inner.set_only_v6(true)?;
    }
    if let Some(device) = device {
        inner.bind_device(Some(device.as_bytes()))?;
    }
    _ = setsockopt(&inner, sockopt::UdpGroSegment, &true);
    inner.bind(&address.into())?;
    let raw_port = None;
    Ok(Socket { inner, raw_port })
}

/// Opens a raw socket for a port that the kernel's WireGuard has bound. It receives a copy of the
/// datagrams that are Caravel's own: pings, pongs and relayed messages.
fn raw(address: SocketAddr) -> io::Result<Socket> {
    use libc::{
        BPF_B, BPF_H, BPF_IMM, BPF_IND, BPF_JEQ, BPF_JGE, BPF_JMP, BPF_LD, BPF_LDX, BPF_MSH,
        BPF_RET,
    };
    let inner = new(address, Type::RAW)?;
    // On an IPv4 raw socket the UDP header follows the IP header. On an IPv6 one it comes first.
    let header = if address.is_ipv4() {
        BPF_B | BPF_MSH
    } else {
        BPF_IMM
    };
    // The filter accepts a datagram if it has this destination port, and its payload's first byte
    // is at least `FIRST_CARAVEL_TYPE`. Each row is an opcode, the number of instructions to skip
    // if its test fails, and an operand.
    let program = [
        (BPF_LDX | header, 0, 0),
        (BPF_LD | BPF_H | BPF_IND, 0, 2),
        (BPF_JMP | BPF_JEQ, 3, address.port().into()),
        (BPF_LD | BPF_B | BPF_IND, 0, UDP_HEADER as u32),
        (BPF_JMP | BPF_JGE, 1, FIRST_CARAVEL_TYPE.into()),
        (BPF_RET, 0, u32::MAX),
        (BPF_RET, 0, 0),
    ];
    let instruction = |(code, skip, value)| SockFilter::new(code as u16, 0, skip, value);
    inner.attach_filter(&program.map(instruction))?;
    if address.is_ipv6() {
        // Let the kernel compute the UDP checksum, which is at offset 6.
        set_option(&inner, libc::IPPROTO_IPV6, libc::IPV6_CHECKSUM, 6)?;
    }
    let raw_port = Some(address.port());
    Ok(Socket { inner, raw_port })
}

fn new(address: SocketAddr, kind: Type) -> io::Result<socket2::Socket> {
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

#[allow(unsafe_code)]
fn set_option(socket: &socket2::Socket, level: i32, name: i32, value: i32) -> io::Result<()> {
    let (pointer, length) = (
        (&raw const value).cast(),
        size_of::<i32>() as libc::socklen_t,
    );
    // SAFETY: the pointer and the length are those of `value`, which outlives the call.
    let result = unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, pointer, length) };
    Ok(nix::Error::result(result).map(drop)?)
}
