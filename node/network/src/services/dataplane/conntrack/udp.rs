//! Updates conntrack so that UDP flows to Services reach only valid endpoints. Upstream:
//! pkg/proxy/conntrack.
//!
//! UDP flows are never closed, so a client that keeps its source port would be sent to a dead pod
//! forever. The flows of a former endpoint are therefore deleted.
//!
//! The flows of an *avoided* endpoint, one on an unreachable node, are *parked*: they move to a
//! conntrack zone that no packet uses, and the client's next packet picks another endpoint. If the
//! node becomes reachable again, the parked flows are *restored* to the default zone. The kernel
//! holds this state, so it survives a restart of the daemon.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;

use caravel_net::Family;

use super::{
    DESTINATION, NESTED, Netlink, PROTOCOL_NUMBER, SOURCE, STATUS, TUPLE_IP, TUPLE_ORIGINAL,
    TUPLE_PROTOCOL, TUPLE_REPLY, Tuple, ZONE, attribute, encode, status, tuple,
};
use crate::kernel::raw::octets;
use crate::services::rules::ruleset::UdpRoutes;

/// The conntrack zone of parked flows, a 16-bit number that is written here as two bytes.
pub(super) const PARKING_ZONE: &[u8] = b"cv";
const PARKED_SECONDS: u32 = 24 * 3600;
/// The kernel's default timeout of a UDP stream.
const RESTORED_SECONDS: u32 = 120;
/// The most attempts to restore a flow. Restoring first deletes the client's current flow. The
/// client's next packet can recreate the deleted flow before the parked flow is inserted, and the
/// attempt then fails.
const MAX_RESTORE_ATTEMPTS: usize = 5;

// The message type, attribute types and status bits of ctnetlink.
const NEW: u16 = 0x100;
const TIMEOUT: u16 = 7;
const NAT_SOURCE: u16 = 6;
const NAT_DESTINATION: u16 = 13;
const STATUS_SEEN_REPLY: u32 = 2;
const STATUS_CONFIRMED: u32 = 8;

/// The change to make to a flow. Changes are applied in this order. `Restore` comes last, because a
/// restored flow has the same key as the client's current flow. Deleting or parking the current
/// flow later would remove the restored flow instead.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Change {
    Delete,
    Park,
    Restore,
}

struct Flow {
    family: u8,
    original: Tuple,
    reply: Tuple,
    status: u32,
    is_parked: bool,
}

/// Deletes, parks and restores the flows to the destinations in `routes`. After an error, it
/// continues with the other flows.
pub(in crate::services) fn reconcile(routes: &UdpRoutes) -> io::Result<()> {
    let netlink = Netlink::open()?;
    let mut changes = Vec::new();
    netlink.dump(|family, attributes| {
        let flow = Flow::parse(family, attributes);
        changes.extend(flow.and_then(|flow| Some((flow.change(routes)?, flow))));
    })?;
    changes.sort_by_key(|(change, _)| *change);
    let mut result = Ok(());
    for (change, flow) in changes {
        // To park or restore a flow, copy it to the other zone. The original is deleted in every
        // case.
        let copied = match change {
            Change::Delete => Ok(()),
            Change::Park => flow.park(&netlink),
            Change::Restore => flow.restore(&netlink),
        };
        let deleted = netlink.delete(flow.family, &flow.key(flow.is_parked));
        result = result.and(copied).and(deleted);
    }
    result
}

impl Flow {
    fn parse(family: u8, attributes: &[u8]) -> Option<Self> {
        Some(Self {
            family,
            original: tuple(attributes, TUPLE_ORIGINAL, libc::IPPROTO_UDP)?,
            reply: tuple(attributes, TUPLE_REPLY, libc::IPPROTO_UDP)?,
            status: status(attributes),
            is_parked: attribute(attributes, ZONE).is_some(),
        })
    }

    fn change(&self, routes: &UdpRoutes) -> Option<Change> {
        let to = self.original.destination;
        let node_port = SocketAddr::new(Family::of(to.ip()).unspecified(), to.port());
        let endpoints = routes.get(&to).or_else(|| routes.get(&node_port))?;
        // The source of the replies is the endpoint that the flow reaches.
        if endpoints.usable.contains(&self.reply.source) {
            self.is_parked.then_some(Change::Restore)
        } else if endpoints.avoided.contains(&self.reply.source) {
            (!self.is_parked).then_some(Change::Park)
        } else {
            Some(Change::Delete)
        }
    }

    fn key(&self, is_parked: bool) -> Vec<u8> {
        let mut key = encode_tuple(TUPLE_ORIGINAL, self.original);
        if is_parked {
            key.extend(encode(ZONE, PARKING_ZONE));
        }
        key
    }

    /// Copies the flow to the parking zone. If the client already has a parked flow, the older
    /// parked flow is kept, so that the client returns to its first endpoint.
    fn park(&self, netlink: &Netlink) -> io::Result<()> {
        let attributes = [self.key(true), encode_tuple(TUPLE_REPLY, self.reply)].concat();
        match self.create(netlink, &attributes, PARKED_SECONDS) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            result => result,
        }
    }

    fn restore(&self, netlink: &Netlink) -> io::Result<()> {
        let untranslated = Tuple {
            source: self.original.destination,
            destination: self.original.source,
        };
        let mut attributes = self.key(false);
        attributes.extend(encode_tuple(TUPLE_REPLY, untranslated));
        attributes.extend(encode_nat(NAT_DESTINATION, self.reply.source));
        if self.reply.destination != self.original.source {
            attributes.extend(encode_nat(NAT_SOURCE, self.reply.destination));
        }
        for _ in 0..MAX_RESTORE_ATTEMPTS {
            netlink.delete(self.family, &self.key(false))?;
            match self.create(netlink, &attributes, RESTORED_SECONDS) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                result => return result,
            }
        }
        Err(ErrorKind::AlreadyExists.into())
    }

    fn create(&self, netlink: &Netlink, attributes: &[u8], seconds: u32) -> io::Result<()> {
        // Keep the flag that a reply was seen, because a firewall may accept only established
        // flows.
        let status = STATUS_CONFIRMED | (self.status & STATUS_SEEN_REPLY);
        let mut attributes = attributes.to_vec();
        attributes.extend(encode(STATUS, &status.to_be_bytes()));
        attributes.extend(encode(TIMEOUT, &seconds.to_be_bytes()));
        let flags = libc::NLM_F_CREATE | libc::NLM_F_EXCL;
        netlink.request(NEW, flags, self.family, &attributes)
    }
}

fn encode_tuple(direction: u16, tuple: Tuple) -> Vec<u8> {
    let mut ips = Vec::new();
    let mut protocol = encode(PROTOCOL_NUMBER, &[libc::IPPROTO_UDP as u8]);
    for ((ip, port), address) in [(SOURCE, tuple.source), (DESTINATION, tuple.destination)] {
        // `ip` and `port` are attribute types. The type for IPv6 is that for IPv4 plus two.
        let ip = if address.is_ipv4() { ip } else { ip + 2 };
        ips.extend(encode(ip, &octets(address.ip())));
        protocol.extend(encode(port, &address.port().to_be_bytes()));
    }
    let parts = [
        encode(TUPLE_IP | NESTED, &ips),
        encode(TUPLE_PROTOCOL | NESTED, &protocol),
    ];
    encode(direction | NESTED, &parts.concat())
}

/// Encodes a NAT range of one address and one port.
fn encode_nat(kind: u16, address: SocketAddr) -> Vec<u8> {
    const MIN_IPV4: u16 = 1;
    const MIN_IPV6: u16 = 4;
    const PORTS: u16 = 3;
    const MIN_PORT: u16 = 1;
    let ip = if address.is_ipv4() {
        MIN_IPV4
    } else {
        MIN_IPV6
    };
    let port = encode(MIN_PORT, &address.port().to_be_bytes());
    let parts = [
        encode(ip, &octets(address.ip())),
        encode(PORTS | NESTED, &port),
    ];
    encode(kind | NESTED, &parts.concat())
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::process::Command;
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;
    use crate::services::delete_flows_of;
    use crate::services::rules::ruleset::UdpEndpoints;

    fn run(script: &str) {
        let status = Command::new("sh").args(["-c", script]).status();
        assert!(status.unwrap().success(), "{script}");
    }

    #[test]
    fn a_parked_flow_is_restored_unless_its_endpoint_or_its_client_was_removed() {
        if caravel_support::skip::without_root() {
            return;
        }
        let in_namespace = std::thread::spawn(|| {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            run("ip link set lo up && ip address add fd00::2 dev lo nodad");
            for (family, ip) in [("ip", "127.0.0.2"), ("ip6", "fd00::2")] {
                let at = |port| SocketAddr::new(ip.parse().unwrap(), port);
                let [client, first, second] =
                    [1, 2, 3].map(|port| UdpSocket::bind(at(port)).unwrap());
                // Routes port 53 to the endpoint on port `usable`, and reconciles the flows.
                let route_to = |usable: u16, avoided: &[u16]| {
                    run(&format!(
                        "nft 'flush ruleset; table {family} t {{ \
                        chain o {{ type nat hook output priority -100; udp dport 53 dnat to {}; }}; \
                        chain p {{ type nat hook postrouting priority 100; meta l4proto udp snat to :1000-60000 fully-random; }}; }}'",
                        at(usable)
                    ));
                    let endpoints = UdpEndpoints {
                        usable: [at(usable)].into(),
                        avoided: avoided.iter().map(|port| at(*port)).collect(),
                    };
                    reconcile(&[(at(53), Arc::new(endpoints))].into()).unwrap();
                };
                // Returns the client's address as the server sees it.
                let exchange = |server: &UdpSocket| {
                    for socket in [&client, server] {
                        socket
                            .set_read_timeout(Some(Duration::from_secs(60)))
                            .unwrap();
                    }
                    client.send_to(b"a", at(53)).unwrap();
                    let (_, seen) = server.recv_from(&mut [0]).unwrap();
                    server.send_to(b"b", seen).unwrap();
                    assert_eq!(client.recv_from(&mut [0]).unwrap().1, at(53));
                    seen
                };
                let parked = || {
                    let mut count = 0;
                    let visit =
                        |_, flow: &[u8]| count += usize::from(attribute(flow, ZONE).is_some());
                    Netlink::open().unwrap().dump(visit).unwrap();
                    count
                };
                // The endpoint `first` is on port 2, and `second` on port 3. The flow to `first` is
                // parked, and then restored with the same source address.
                route_to(2, &[]);
                let seen = exchange(&first);
                route_to(3, &[2]);
                exchange(&second);
                route_to(2, &[]);
                assert_eq!((exchange(&first), parked()), (seen, 0));
                // A parked flow is deleted when its endpoint is removed.
                route_to(3, &[2]);
                exchange(&second);
                route_to(3, &[]);
                assert_eq!(parked(), 0);
                // A parked flow is also deleted when the client's address is released.
                route_to(2, &[3]);
                assert_eq!(parked(), 1);
                delete_flows_of(at(1).ip()).unwrap();
                assert_eq!(parked(), 0);
            }
        });
        in_namespace.join().unwrap();
    }
}
