//! Reads and deletes conntrack entries through ctnetlink: the flows of a deleted pod's IP, and the
//! TCP flows that a caller selects. The module `udp` keeps UDP flows on valid endpoints. The
//! constants are from linux/netfilter/nfnetlink_conntrack.h.
//!
//! `Netlink::dump` yields each flow as the bytes of a list of netlink attributes. An attribute's
//! value may be another list, and `attribute` descends one level:
//!
//! ```text
//! flow
//!   TUPLE_ORIGINAL, TUPLE_REPLY    the packets from the client, and those from the server
//!     TUPLE_IP                     SOURCE and DESTINATION address
//!     TUPLE_PROTOCOL               PROTOCOL_NUMBER, SOURCE and DESTINATION port
//!   STATUS, ZONE, COUNTERS, PROTOCOL_INFO
//! ```

pub mod limits;
pub(crate) mod udp;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, setsockopt, socket,
    sockopt,
};
use nix::sys::time::TimeVal;

// Message types.
const GET: u16 = 0x101;
const DELETE: u16 = 0x102;
/// The bit in an attribute's type which says that its value is a list of attributes.
const NESTED: u16 = 0x8000;
/// The combined length of the netlink and netfilter headers.
const HEADER_BYTES: usize = 20;
// Attribute types. They are numbered separately within each kind of list.
const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const STATUS: u16 = 3;
const ZONE: u16 = 18;
/// The attributes with the counters of the original and of the reply direction.
const COUNTERS: [u16; 2] = [9, 10];
const COUNTER_PACKETS: u16 = 1;
/// A bit in the value of `STATUS`.
const STATUS_ASSURED: u32 = 4;
const TUPLE_IP: u16 = 1;
const TUPLE_PROTOCOL: u16 = 2;
const PROTOCOL_NUMBER: u16 = 1;
const PROTOCOL_INFO: u16 = 4;
const PROTOCOL_INFO_TCP: u16 = 1;
const TCP_STATE: u16 = 1;
/// The attribute types for each end of a tuple, as `(IPv4 address, port)`. For an IPv6 address, add
/// two to the first number.
const SOURCE: (u16, u16) = (1, 2);
const DESTINATION: (u16, u16) = (2, 3);

/// The addresses of the packets in one direction of a flow.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Tuple {
    pub source: SocketAddr,
    pub destination: SocketAddr,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TcpState {
    Connecting,
    /// Open in at least one direction.
    Open,
    Closed,
}

#[derive(Clone, Copy)]
pub(crate) struct TcpFlow {
    pub original: Tuple,
    pub reply: Tuple,
    pub state: TcpState,
    /// Whether the handshake has completed.
    pub is_assured: bool,
    /// The packets that the client and the server have sent. A flow that began before the sysctl
    /// `nf_conntrack_acct` was enabled has no counters.
    pub packets: [Option<u64>; 2],
}

/// Calls `select` for each TCP flow, and deletes those for which it returns true.
pub(crate) fn delete_tcp_flows_if(mut select: impl FnMut(&TcpFlow) -> bool) -> io::Result<()> {
    delete_flows_if(|flow| tcp_flow(flow).is_some_and(|flow| select(&flow)))
}

fn tcp_flow(flow: &[u8]) -> Option<TcpFlow> {
    let protocol_info = attribute(flow, PROTOCOL_INFO)?;
    let tcp_info = attribute(protocol_info, PROTOCOL_INFO_TCP)?;
    let state = match attribute(tcp_info, TCP_STATE)? {
        // State 1 is SYN_SENT. States 2 to 5 are SYN_RECV, ESTABLISHED, FIN_WAIT and CLOSE_WAIT.
        [1] => TcpState::Connecting,
        [2..=5] => TcpState::Open,
        _ => TcpState::Closed,
    };
    let packets = COUNTERS.map(|direction| {
        let count = attribute(attribute(flow, direction)?, COUNTER_PACKETS)?;
        Some(u64::from_be_bytes(count.try_into().ok()?))
    });
    Some(TcpFlow {
        original: tuple(flow, TUPLE_ORIGINAL, libc::IPPROTO_TCP)?,
        reply: tuple(flow, TUPLE_REPLY, libc::IPPROTO_TCP)?,
        state,
        is_assured: status(flow) & STATUS_ASSURED != 0,
        packets,
    })
}

/// Deletes every flow to or from `ip`. Established flows bypass NetworkPolicies, so a new pod must
/// not inherit the flows of the IP's previous owner.
///
/// # Errors
/// When the kernel does not list its flows.
pub fn delete_flows_of(ip: IpAddr) -> io::Result<()> {
    delete_flows_if(|flow| {
        // A flow to `ip` has `ip` as the source of its reply direction.
        let (source_attribute, _) = SOURCE;
        let mut directions = [TUPLE_ORIGINAL, TUPLE_REPLY].into_iter();
        directions.any(|direction| {
            attribute(flow, direction).and_then(|tuple| address(tuple, source_attribute))
                == Some(ip)
        })
    })
}

/// Dumps the conntrack table, and deletes each flow for which `select` returns true.
fn delete_flows_if(mut select: impl FnMut(&[u8]) -> bool) -> io::Result<()> {
    let netlink = Netlink::open()?;
    let mut deletions = Vec::new();
    netlink.dump(|family, flow| {
        if let Some(tuple) = attribute(flow, TUPLE_ORIGINAL)
            && select(flow)
        {
            // A flow is identified by its original tuple and its zone.
            let mut key = encode(TUPLE_ORIGINAL | NESTED, tuple);
            if let Some(zone) = attribute(flow, ZONE) {
                key.extend(encode(ZONE, zone));
            }
            deletions.push((family, key));
        }
    })?;
    for (family, key) in deletions {
        netlink.delete(family, &key)?;
    }
    Ok(())
}

struct Netlink(OwnedFd);

impl Netlink {
    fn open() -> io::Result<Self> {
        let socket = socket(
            AddressFamily::Netlink,
            SockType::Raw,
            SockFlag::SOCK_CLOEXEC,
            SockProtocol::NetlinkNetFilter,
        )?;
        setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::new(5, 0))?;
        Ok(Self(socket))
    }

    /// Calls `visit` with the address family and the attributes of each flow that is in the default
    /// conntrack zone or in `udp::PARKING_ZONE`. The module `udp` keeps the flows to an unreachable
    /// node in that zone until the node returns.
    fn dump(&self, mut visit: impl FnMut(u8, &[u8])) -> io::Result<()> {
        let fd = self.0.as_raw_fd();
        let request = message(GET, libc::NLM_F_DUMP, libc::AF_UNSPEC as u8, &[]);
        send(fd, &request, MsgFlags::empty())?;
        let mut buffer = vec![0; 64 * 1024];
        loop {
            let received = recv(fd, &mut buffer, MsgFlags::empty())?;
            let mut rest = &buffer[..received];
            // A netlink header starts with four bytes of length and two bytes of message type.
            while let Some(&[length_bytes @ .., type_0, type_1]) = rest.first_chunk::<6>() {
                let message_type = u16::from_ne_bytes([type_0, type_1]);
                match i32::from(message_type) {
                    libc::NLMSG_DONE => return Ok(()),
                    libc::NLMSG_ERROR => {
                        return Err(io::Error::other("the kernel refused to list its flows"));
                    }
                    _ => {}
                }
                let length = u32::from_ne_bytes(length_bytes) as usize;
                let flow = rest
                    .get(HEADER_BYTES..length)
                    .ok_or(io::ErrorKind::InvalidData)?;
                // A flow in the default zone has no `ZONE` attribute.
                if attribute(flow, ZONE).is_none_or(|zone| zone == udp::PARKING_ZONE) {
                    // The family is the first of the netfilter header's four bytes.
                    let family = rest[HEADER_BYTES - 4];
                    visit(family, flow);
                }
                // Messages are padded to a multiple of four bytes.
                rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
            }
        }
    }

    /// Deletes a flow, and succeeds if the flow has already expired. `key` must contain a tuple, or
    /// the kernel deletes all flows.
    fn delete(&self, family: u8, key: &[u8]) -> io::Result<()> {
        match self.request(DELETE, 0, family, key) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    fn request(&self, kind: u16, flags: i32, family: u8, attributes: &[u8]) -> io::Result<()> {
        let fd = self.0.as_raw_fd();
        let request = message(kind, flags | libc::NLM_F_ACK, family, attributes);
        send(fd, &request, MsgFlags::empty())?;
        // The 16 bytes of the netlink header are followed by the negated error number, or by 0.
        let mut response = [0; 20];
        recv(fd, &mut response, MsgFlags::empty())?;
        let [.., a, b, c, d] = response;
        match i32::from_ne_bytes([a, b, c, d]) {
            0 => Ok(()),
            code => Err(io::Error::from_raw_os_error(-code)),
        }
    }
}

fn status(flow: &[u8]) -> u32 {
    let bits = attribute(flow, STATUS).and_then(|bits| bits.try_into().ok());
    bits.map_or(0, u32::from_be_bytes)
}

/// Parses one direction of a flow. Returns `None` if the flow has another protocol.
fn tuple(flow: &[u8], direction: u16, protocol: i32) -> Option<Tuple> {
    let tuple = attribute(flow, direction)?;
    Some(Tuple {
        source: socket_address(tuple, protocol, SOURCE)?,
        destination: socket_address(tuple, protocol, DESTINATION)?,
    })
}

/// Encodes one attribute: its length, its type, its value, and padding.
fn encode(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = (value.len() + 4) as u16;
    let mut bytes = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

fn socket_address(
    tuple: &[u8],
    protocol_number: i32,
    (ip_attribute, port_attribute): (u16, u16),
) -> Option<SocketAddr> {
    let protocol = attribute(tuple, TUPLE_PROTOCOL)?;
    if attribute(protocol, PROTOCOL_NUMBER)? != [protocol_number as u8] {
        return None;
    }
    let port = u16::from_be_bytes(attribute(protocol, port_attribute)?.try_into().ok()?);
    Some(SocketAddr::new(address(tuple, ip_attribute)?, port))
}

/// Returns a tuple's source or destination IP.
fn address(tuple: &[u8], ipv4_attribute: u16) -> Option<IpAddr> {
    let addresses = attribute(tuple, TUPLE_IP)?;
    if let Some(ipv4) = attribute(addresses, ipv4_attribute) {
        return <[u8; 4]>::try_from(ipv4).ok().map(IpAddr::from);
    }
    let ipv6_attribute = ipv4_attribute + 2;
    let ipv6 = attribute(addresses, ipv6_attribute)?;
    <[u8; 16]>::try_from(ipv6).ok().map(IpAddr::from)
}

/// Returns the value of the attribute of type `wanted`. Each attribute in `list` starts with two
/// bytes of length and two bytes of type.
fn attribute(mut list: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let &[length_0, length_1, type_0, type_1] = list.first_chunk()?;
        let length = usize::from(u16::from_ne_bytes([length_0, length_1]));
        let value = list.get(4..length)?;
        let attribute_type = u16::from_ne_bytes([type_0, type_1]) & !NESTED;
        if attribute_type == wanted {
            return Some(value);
        }
        list = list.get(length.next_multiple_of(4)..)?;
    }
}

/// Builds a request. The eight zero bytes are the sequence number and the sender's port ID.
fn message(kind: u16, flags: i32, family: u8, attributes: &[u8]) -> Vec<u8> {
    let length = (HEADER_BYTES + attributes.len()) as u32;
    let flags = (libc::NLM_F_REQUEST | flags) as u16;
    [
        &length.to_ne_bytes()[..],
        &kind.to_ne_bytes(),
        &flags.to_ne_bytes(),
        &[0; 8],
        &[family, 0, 0, 0],
        attributes,
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{Ipv4Addr, UdpSocket};
    use std::process::Command;

    #[test]
    fn the_flows_of_an_address_are_removed_in_both_directions() {
        if caravel_support::skip::without_root() {
            return;
        }
        let in_namespace = std::thread::spawn(|| {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            // The kernel tracks flows only while a rule uses conntrack.
            let track = "ip link set lo up && nft 'table ip t { chain c { type filter hook output priority 0; ct state new; }; }'";
            assert!(
                Command::new("sh")
                    .args(["-c", track])
                    .status()
                    .unwrap()
                    .success()
            );
            let sockets = [1, 2, 3]
                .map(|host| UdpSocket::bind((Ipv4Addr::new(127, 0, 0, host), 99)).unwrap());
            for (from, to) in [(0, 1), (1, 2), (0, 2)] {
                sockets[from]
                    .send_to(b"a", sockets[to].local_addr().unwrap())
                    .unwrap();
            }
            let count_flows = || {
                let mut count = 0;
                delete_flows_if(|_| {
                    count += 1;
                    false
                })
                .unwrap();
                count
            };
            assert_eq!(count_flows(), 3);
            // 127.0.0.2 is the server of the first flow, and the client of the second.
            delete_flows_of([127, 0, 0, 2].into()).unwrap();
            assert_eq!(count_flows(), 1);
        });
        in_namespace.join().unwrap();
    }
}
