//! Deletes conntrack entries through ctnetlink: UDP flows to a former endpoint, the flows of a
//! deleted pod's IP, and selected TCP flows.
//!
//! UDP flows are never closed, so a client that keeps its source port would be sent to a dead pod
//! forever. Upstream: pkg/proxy/conntrack. Numbers: linux/netfilter/nfnetlink_conntrack.h.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;

use caravel_net::Family;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, setsockopt, socket,
    sockopt,
};
use nix::sys::time::TimeVal;

use super::ruleset::UdpRoutes;

const GET: u16 = 0x101;
const DELETE: u16 = 0x102;
const NESTED: u16 = 0x8000;
/// The combined length of the netlink and netfilter headers.
const HEADERS: usize = 20;
const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const TUPLE_IP: u16 = 1;
const TUPLE_PROTOCOL: u16 = 2;
const PROTOCOL_NUMBER: u16 = 1;
/// The nested attributes that lead to the state of a TCP flow.
const TCP_STATE: [u16; 3] = [4, 1, 1];
/// The attribute types of an IPv4 address and its port. An IPv6 address's type is greater by two.
const SOURCE: (u16, u16) = (1, 2);
const DESTINATION: (u16, u16) = (2, 3);

#[derive(Clone, Copy)]
pub(super) struct Tuple {
    pub source: SocketAddr,
    pub destination: SocketAddr,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TcpState {
    Connecting,
    /// Open in at least one direction.
    Open,
}

pub(super) struct TcpFlow {
    pub original: Tuple,
    pub reply: Tuple,
    pub state: TcpState,
}

/// Calls `select` for each TCP flow that is not closed, and deletes those for which it returns
/// true.
pub(super) fn forget_tcp(mut select: impl FnMut(&TcpFlow) -> bool) -> io::Result<()> {
    forget(|flow| {
        let state = match TCP_STATE.into_iter().try_fold(flow, attribute)? {
            // SYN_SENT; then SYN_RECV, ESTABLISHED, FIN_WAIT and CLOSE_WAIT.
            [1] => TcpState::Connecting,
            [2..=5] => TcpState::Open,
            _ => return None,
        };
        let tuple = |direction| {
            let tuple = attribute(flow, direction)?;
            Some(Tuple {
                source: socket_address(tuple, libc::IPPROTO_TCP, SOURCE)?,
                destination: socket_address(tuple, libc::IPPROTO_TCP, DESTINATION)?,
            })
        };
        let parsed = TcpFlow {
            original: tuple(TUPLE_ORIGINAL)?,
            reply: tuple(TUPLE_REPLY)?,
            state,
        };
        attribute(flow, TUPLE_ORIGINAL).filter(|_| select(&parsed))
    })
}

pub(super) fn forget_stale(routes: &UdpRoutes) -> io::Result<()> {
    forget(|flow| stale(flow, routes))
}

/// Removes every flow to or from `ip`. Established flows bypass NetworkPolicies, so a new pod must not inherit them.
///
/// # Errors
/// When the kernel does not list its flows.
pub fn forget_address(ip: IpAddr) -> io::Result<()> {
    forget(|flow| {
        let tuples = [
            attribute(flow, TUPLE_ORIGINAL)?,
            attribute(flow, TUPLE_REPLY)?,
        ];
        let involved = tuples
            .iter()
            .any(|tuple| address(tuple, SOURCE.0) == Some(ip));
        involved.then_some(tuples[0])
    })
}

/// Dumps the conntrack table, and deletes each flow for which `select` returns its original tuple.
fn forget(mut select: impl FnMut(&[u8]) -> Option<&[u8]>) -> io::Result<()> {
    let socket = socket(
        AddressFamily::Netlink,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::NetlinkNetFilter,
    )?;
    setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::new(5, 0))?;
    let fd = socket.as_raw_fd();
    send(
        fd,
        &message(GET, libc::NLM_F_DUMP, libc::AF_UNSPEC as u8, &[]),
        MsgFlags::empty(),
    )?;
    let (mut buffer, mut deletions) = (vec![0; 64 * 1024], Vec::new());
    'dump: loop {
        let length = recv(fd, &mut buffer, MsgFlags::empty())?;
        let mut rest = &buffer[..length];
        while let Some(&[a, b, c, d, e, f]) = rest.first_chunk() {
            match i32::from(u16::from_ne_bytes([e, f])) {
                libc::NLMSG_DONE => break 'dump,
                libc::NLMSG_ERROR => {
                    return Err(io::Error::other("the kernel refused to list its flows"));
                }
                _ => {}
            }
            let length = u32::from_ne_bytes([a, b, c, d]) as usize;
            let flow = rest
                .get(HEADERS..length)
                .ok_or(io::ErrorKind::InvalidData)?;
            if let Some(tuple) = select(flow) {
                let head = [
                    (tuple.len() as u16 + 4).to_ne_bytes(),
                    (TUPLE_ORIGINAL | NESTED).to_ne_bytes(),
                ];
                let family = rest[HEADERS - 4];
                deletions.push(message(
                    DELETE,
                    0,
                    family,
                    &[head.as_flattened(), tuple].concat(),
                ));
            }
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
    for deletion in deletions {
        send(fd, &deletion, MsgFlags::empty())?;
    }
    Ok(())
}

/// Returns the original tuple of a UDP flow whose backend is no longer an endpoint of its
/// destination.
fn stale<'a>(flow: &'a [u8], routes: &UdpRoutes) -> Option<&'a [u8]> {
    let original = attribute(flow, TUPLE_ORIGINAL)?;
    let to = socket_address(original, libc::IPPROTO_UDP, DESTINATION)?;
    let endpoints = routes.get(&to).or_else(|| {
        routes.get(&SocketAddr::new(
            Family::of(to.ip()).unspecified(),
            to.port(),
        ))
    })?;
    let endpoint = socket_address(attribute(flow, TUPLE_REPLY)?, libc::IPPROTO_UDP, SOURCE)?;
    (!endpoints.contains(&endpoint)).then_some(original)
}

fn socket_address(
    tuple: &[u8],
    protocol_number: i32,
    (ip, port): (u16, u16),
) -> Option<SocketAddr> {
    let protocol = attribute(tuple, TUPLE_PROTOCOL)?;
    if attribute(protocol, PROTOCOL_NUMBER)? != [protocol_number as u8] {
        return None;
    }
    let port = u16::from_be_bytes(attribute(protocol, port)?.try_into().ok()?);
    Some(SocketAddr::new(address(tuple, ip)?, port))
}

fn address(tuple: &[u8], which: u16) -> Option<IpAddr> {
    let addresses = attribute(tuple, TUPLE_IP)?;
    match attribute(addresses, which) {
        Some(four) => Some(<[u8; 4]>::try_from(four).ok()?.into()),
        None => Some(
            <[u8; 16]>::try_from(attribute(addresses, which + 2)?)
                .ok()?
                .into(),
        ),
    }
}

fn attribute(mut list: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let &[a, b, c, d] = list.first_chunk()?;
        let length = usize::from(u16::from_ne_bytes([a, b]));
        let value = list.get(4..length)?;
        if u16::from_ne_bytes([c, d]) & !NESTED == wanted {
            return Some(value);
        }
        list = list.get(length.next_multiple_of(4)..)?;
    }
}

fn message(kind: u16, flags: i32, family: u8, attributes: &[u8]) -> Vec<u8> {
    let length = (HEADERS + attributes.len()) as u32;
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
            let flows = || {
                let count = std::cell::Cell::new(0);
                forget(|_| {
                    count.set(count.get() + 1);
                    None
                })
                .unwrap();
                count.get()
            };
            assert_eq!(flows(), 3);
            forget_address([127, 0, 0, 2].into()).unwrap();
            assert_eq!(flows(), 1);
        });
        in_namespace.join().unwrap();
    }
}
