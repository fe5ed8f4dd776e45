//! Sends the failure detector's messages to other nodes as ICMP echo requests, which need no open
//! port and no process on the peer. A *probe* checks that the peer is alive. A *hint* tells the
//! peer that a third node, the *suspect*, has stopped answering.
//!
//! The ICMP identifier and sequence number together form a four-byte tag. A probe has a random tag.
//! A hint has the tag [`HINT_TAG`], and the suspect's address as its payload.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};

use socket2::{Protocol, SockFilter};
use tokio::io::unix::AsyncFd;

use super::detector::Message;
use crate::kernel::raw;

const HINT_TAG: [u8; 4] = *b"cvh1";
/// The most packets that one call reads. It exceeds the number of probes that the detector sends at
/// once.
const MAX_BATCH: usize = 200;

/// The ICMP sockets. Answers to probes have their own socket, so that a flood of hints cannot
/// displace them.
pub struct Icmp {
    tag: [u8; 4],
    request_type: u8,
    answers: UdpSocket,
    hints: AsyncFd<UdpSocket>,
}

impl Icmp {
    /// Fails with `AddrNotAvailable` while the machine lacks the address `own`.
    #[allow(unsafe_code)]
    pub fn open(own: IpAddr) -> io::Result<Self> {
        let (protocol, request_type, reply_type) = match own {
            IpAddr::V4(_) => (Protocol::ICMPV4, 8, 0),
            IpAddr::V6(_) => (Protocol::ICMPV6, 128, 129),
        };
        let open = |icmp_type, tag| {
            let socket = raw::socket(own, protocol)?;
            socket.attach_filter(&filter(header_length(own), icmp_type, tag))?;
            socket.bind(&SocketAddr::new(own, 0).into())?;
            io::Result::Ok(UdpSocket::from(socket))
        };
        let tag = caravel_host::random::value::<u32>().to_be_bytes();
        let hints = open(request_type, HINT_TAG)?;
        Ok(Self {
            tag,
            request_type,
            answers: open(reply_type, tag)?,
            // SAFETY: a UdpSocket is the same open descriptor for as long as it lives.
            hints: unsafe { AsyncFd::register(hints) }?,
        })
    }

    /// Sends the messages. A send error is treated like packet loss, because a pod's packet to the
    /// same peer would be lost too.
    pub fn send(&self, messages: Vec<Message>) {
        for message in messages {
            let mut packet = vec![self.request_type, 0, 0, 0];
            let to = match message {
                Message::Probe { to, .. } => {
                    packet.extend(self.tag);
                    to
                }
                Message::Hint { to, suspect } => {
                    packet.extend(HINT_TAG);
                    packet.extend(raw::octets(suspect));
                    to
                }
            };
            // This checksum matters only for IPv4. For IPv6, the kernel overwrites it.
            let checksum = raw::checksum(&packet);
            packet[2..4].copy_from_slice(&checksum);
            let _ = self.answers.send_to(&packet, (to, 0));
        }
    }

    /// Returns the peers that have answered, and whether the list is complete. In a flood, some
    /// answers may have been dropped.
    pub fn answers(&self) -> (Vec<IpAddr>, bool) {
        let packets = receive(&self.answers);
        let is_complete = packets.len() < MAX_BATCH;
        (
            packets.into_iter().map(|(from, _)| from).collect(),
            is_complete,
        )
    }

    /// Waits for hints, and returns the sender and the suspect of each. Cancel-safe.
    pub async fn hints(&self) -> io::Result<Vec<(IpAddr, IpAddr)>> {
        let mut ready = self.hints.readable().await?;
        let packets = receive(self.hints.get_ref());
        if packets.len() < MAX_BATCH {
            ready.clear_ready();
        }
        let hints = packets
            .into_iter()
            .filter_map(|(from, suspect)| Some((from, suspect?)));
        Ok(hints.collect())
    }
}

/// Reads the waiting packets. Returns the sender of each, and the address in its payload, if any.
fn receive(socket: &UdpSocket) -> Vec<(IpAddr, Option<IpAddr>)> {
    let mut buffer = [0; 64];
    let next = || {
        let (length, from) = socket.recv_from(&mut buffer).ok()?;
        let payload = buffer
            .get(header_length(from.ip()) as usize + 8..length)
            .unwrap_or_default();
        let address = match from {
            SocketAddr::V4(_) => payload
                .first_chunk::<4>()
                .map(|octets| IpAddr::from(*octets)),
            SocketAddr::V6(_) => payload
                .first_chunk::<16>()
                .map(|octets| Ipv6Addr::from(*octets).into()),
        };
        Some((from.ip(), address))
    };
    std::iter::from_fn(next).take(MAX_BATCH).collect()
}

/// Returns the length of the IP header in a received packet. Only raw IPv4 sockets include it, and
/// no node sends IP options.
fn header_length(address: IpAddr) -> u32 {
    if address.is_ipv4() { 20 } else { 0 }
}

/// Builds the BPF program that accepts only packets with this ICMP type and tag. `offset` is where
/// the ICMP header begins.
fn filter(offset: u32, icmp_type: u8, tag: [u8; 4]) -> [SockFilter; 6] {
    const LOAD_WORD: u16 = 0x20;
    const LOAD_BYTE: u16 = 0x30;
    const JUMP_IF: u16 = 0x15;
    const RETURN: u16 = 0x06;
    [
        SockFilter::new(LOAD_BYTE, 0, 0, offset),
        SockFilter::new(JUMP_IF, 0, 3, icmp_type.into()),
        SockFilter::new(LOAD_WORD, 0, 0, offset + 4),
        SockFilter::new(JUMP_IF, 0, 1, u32::from_be_bytes(tag)),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
        SockFilter::new(RETURN, 0, 0, 0),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test]
    async fn the_kernel_answers_a_probe_and_a_hint_names_its_suspect() {
        if caravel_support::skip::without_root() {
            return;
        }
        for addresses in [["127.0.0.1", "192.0.2.7"], ["::1", "2001:db8::7"]] {
            let [own, suspect] = addresses.map(|text| text.parse().unwrap());
            let exchange = crate::kernel::netns::within(
                "/proc/thread-self/ns/net".as_ref(),
                move || async move {
                    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
                    let up = std::process::Command::new("ip")
                        .args(["link", "set", "lo", "up"])
                        .status();
                    assert!(up.unwrap().success());
                    let [icmp, other] = [(); 2].map(|()| Icmp::open(own).unwrap());
                    icmp.send(vec![
                        Message::Probe {
                            to: own,
                            with_tcp: false,
                        },
                        Message::Hint { to: own, suspect },
                    ]);
                    assert_eq!(other.hints().await.unwrap(), [(own, suspect)]);
                    while icmp.answers() != (vec![own], true) {
                        tokio::task::yield_now().await;
                    }
                    assert_eq!(other.answers(), (vec![], true));
                },
            );
            tokio::time::timeout(Duration::from_secs(60), exchange)
                .await
                .unwrap()
                .unwrap();
        }
    }
}
