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

#[derive(Clone, Copy, PartialEq, Eq)]
enum Zone {
    Default,
    Parking,
}

struct Flow {
    family: u8,
    /// The addresses of a request before NAT: from the client to the Service.
    original: Tuple,
    /// The addresses of a reply as the endpoint sends it.
    reply: Tuple,
    status: u32,
    zone: Zone,
}

/// Deletes, parks and restores the flows to the destinations in `routes`. After an error, it
/// continues with the other flows, and returns the first error in the end.
pub(in crate::services) fn reconcile(routes: &UdpRoutes) -> io::Result<()> {
    let netlink = Netlink::open()?;
    let mut changes = Vec::new();
    netlink.dump(|family, attributes| {
        if let Some(flow) = Flow::parse(family, attributes)
            && let Some(change) = flow.needed_change(routes)
        {
            changes.push((change, flow));
        }
    })?;
    changes.sort_by_key(|(change, _)| *change);
    let mut result = Ok(());
    for (change, flow) in changes {
        // To park or restore a flow, copy it to the other zone. All three changes then delete the
        // flow from the zone in which it was found, even if the copy has failed.
        let copied = match change {
            Change::Delete => Ok(()),
            Change::Park => flow.park(&netlink),
            Change::Restore => flow.restore(&netlink),
        };
        let deleted = netlink.delete(flow.family, &flow.key_in(flow.zone));
        if result.is_ok() {
            result = copied.and(deleted);
        }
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
            zone: match attribute(attributes, ZONE) {
                Some(_) => Zone::Parking,
                None => Zone::Default,
            },
        })
    }

    /// Decides what to do with the flow. A flow to a usable endpoint belongs in the default zone,
    /// and a flow to an avoided endpoint in the parking zone. A flow to any other endpoint is
    /// deleted. Returns `None` if the flow is in the right zone, or does not go to a Service.
    fn needed_change(&self, routes: &UdpRoutes) -> Option<Change> {
        let service = self.original.destination;
        // In `routes`, a node port has the unspecified address.
        let node_port = SocketAddr::new(Family::of(service.ip()).unspecified(), service.port());
        let endpoints = routes.get(&service).or_else(|| routes.get(&node_port))?;
        // The source of the replies is the endpoint that the flow reaches.
        let endpoint = self.reply.source;
        if endpoints.usable.contains(&endpoint) {
            (self.zone == Zone::Parking).then_some(Change::Restore)
        } else if endpoints.avoided.contains(&endpoint) {
            (self.zone == Zone::Default).then_some(Change::Park)
        } else {
            Some(Change::Delete)
        }
    }

    /// Encodes the attributes that identify this flow in `zone`.
    fn key_in(&self, zone: Zone) -> Vec<u8> {
        let mut key = encode_tuple(TUPLE_ORIGINAL, self.original);
        if zone == Zone::Parking {
            key.extend(encode(ZONE, PARKING_ZONE));
        }
        key
    }

    /// Copies the flow to the parking zone. If the client already has a parked flow, the older
    /// parked flow is kept, so that the client returns to its first endpoint.
    fn park(&self, netlink: &Netlink) -> io::Result<()> {
        let attributes = [
            self.key_in(Zone::Parking),
            encode_tuple(TUPLE_REPLY, self.reply),
        ]
        .concat();
        match self.create(netlink, &attributes, PARKED_SECONDS) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            result => result,
        }
    }

    /// Copies the parked flow to the default zone, where it replaces the client's current flow.
    ///
    /// The new entry has to translate packets. So it is created with the reply tuple that it would
    /// have without NAT, and with NAT attributes from which the kernel derives the real one:
    ///
    /// ```text
    /// original          client   -> Service
    /// untranslated      Service  -> client
    /// NAT_DESTINATION   endpoint
    /// resulting reply   endpoint -> client
    /// ```
    fn restore(&self, netlink: &Netlink) -> io::Result<()> {
        let untranslated = Tuple {
            source: self.original.destination,
            destination: self.original.source,
        };
        let mut attributes = self.key_in(Zone::Default);
        attributes.extend(encode_tuple(TUPLE_REPLY, untranslated));
        attributes.extend(encode_nat(NAT_DESTINATION, self.reply.source));
        let is_masqueraded = self.reply.destination != self.original.source;
        if is_masqueraded {
            attributes.extend(encode_nat(NAT_SOURCE, self.reply.destination));
        }
        for _ in 0..MAX_RESTORE_ATTEMPTS {
            netlink.delete(self.family, &self.key_in(Zone::Default))?;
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
    for (attribute_types, address) in [(SOURCE, tuple.source), (DESTINATION, tuple.destination)] {
        let (ipv4_type, port_type) = attribute_types;
        let ipv6_type = ipv4_type + 2;
        let ip_type = if address.is_ipv4() {
            ipv4_type
        } else {
            ipv6_type
        };
        ips.extend(encode(ip_type, &octets(address.ip())));
        protocol.extend(encode(port_type, &address.port().to_be_bytes()));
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
    let ip_type = if address.is_ipv4() {
        MIN_IPV4
    } else {
        MIN_IPV6
    };
    let port = encode(MIN_PORT, &address.port().to_be_bytes());
    let parts = [
        encode(ip_type, &octets(address.ip())),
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

    const CLIENT_PORT: u16 = 1;
    // The ports of the Service's two endpoints.
    const FIRST_PORT: u16 = 2;
    const SECOND_PORT: u16 = 3;

    fn count_parked() -> usize {
        let mut count = 0;
        let netlink = Netlink::open().unwrap();
        let dumped = netlink.dump(|_family, attributes| {
            if attribute(attributes, ZONE).is_some() {
                count += 1;
            }
        });
        dumped.unwrap();
        count
    }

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
                let [client, first, second] = [CLIENT_PORT, FIRST_PORT, SECOND_PORT]
                    .map(|port| UdpSocket::bind(at(port)).unwrap());
                // Routes port 53 to the endpoint on port `usable`, and reconciles the flows. SNAT
                // gives each new flow a random source port. So if the endpoint sees the same source
                // port again, the old flow was restored.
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
                // Sends a request to port 53, and fails unless `server` gets it. Returns the
                // client's address as the server sees it.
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
                // The flow to `first` is parked, and then restored with the same source address.
                route_to(FIRST_PORT, &[]);
                let seen = exchange(&first);
                route_to(SECOND_PORT, &[FIRST_PORT]);
                exchange(&second);
                route_to(FIRST_PORT, &[]);
                assert_eq!(exchange(&first), seen);
                assert_eq!(count_parked(), 0);
                // A parked flow is deleted when its endpoint is removed.
                route_to(SECOND_PORT, &[FIRST_PORT]);
                exchange(&second);
                route_to(SECOND_PORT, &[]);
                assert_eq!(count_parked(), 0);
                // A parked flow is also deleted when the client's address is released.
                route_to(FIRST_PORT, &[SECOND_PORT]);
                assert_eq!(count_parked(), 1);
                delete_flows_of(at(CLIENT_PORT).ip()).unwrap();
                assert_eq!(count_parked(), 0);
            }
        });
        in_namespace.join().unwrap();
    }
}
