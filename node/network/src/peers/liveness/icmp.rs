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

// The ICMP types.
const ECHO_REQUEST_V4: u8 = 8;
const ECHO_REPLY_V4: u8 = 0;
const ECHO_REQUEST_V6: u8 = 128;
const ECHO_REPLY_V6: u8 = 129;
// The header of an echo has a type byte, a code byte, a checksum of two bytes, and the tag.
const TAG_OFFSET: u32 = 4;
const PAYLOAD_OFFSET: usize = 8;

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
            IpAddr::V4(_) => (Protocol::ICMPV4, ECHO_REQUEST_V4, ECHO_REPLY_V4),
            IpAddr::V6(_) => (Protocol::ICMPV6, ECHO_REQUEST_V6, ECHO_REPLY_V6),
        };
        let open_socket = |icmp_type, tag| {
            let socket = raw::socket(own, protocol)?;
            socket.attach_filter(&filter(header_length(own), icmp_type, tag))?;
            socket.bind(&SocketAddr::new(own, 0).into())?;
            io::Result::Ok(UdpSocket::from(socket))
        };
        let tag = caravel_host::random::value::<u32>().to_be_bytes();
        let hints = open_socket(request_type, HINT_TAG)?;
        Ok(Self {
            tag,
            request_type,
            answers: open_socket(reply_type, tag)?,
            // SAFETY: a UdpSocket is the same open descriptor for as long as it lives.
            hints: unsafe { AsyncFd::register(hints) }?,
        })
    }

    /// Sends the messages. A send error is treated like packet loss, because a pod's packet to the
    /// same peer would be lost too.
    pub fn send(&self, messages: Vec<Message>) {
        for message in messages {
            // The code is 0, and the checksum is filled in below.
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
        let is_drained = packets.len() < MAX_BATCH;
        if is_drained {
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
        let payload_start = header_length(from.ip()) as usize + PAYLOAD_OFFSET;
        let payload = buffer.get(payload_start..length).unwrap_or_default();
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
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    // A program returns the number of bytes to accept.
    const WHOLE_PACKET: u32 = u32::MAX;
    const NOTHING: u32 = 0;
    let statement = |code: u16, value: u32| SockFilter::new(code, 0, 0, value);
    let skip_unless_equal =
        |value: u32, instructions: u8| SockFilter::new(JUMP_IF_EQUAL, 0, instructions, value);
    // Both jumps lead to the last instruction.
    [
        statement(LOAD_BYTE, offset),
        skip_unless_equal(icmp_type.into(), 3),
        statement(LOAD_WORD, offset + TAG_OFFSET),
        skip_unless_equal(u32::from_be_bytes(tag), 1),
        statement(RETURN, WHOLE_PACKET),
        statement(RETURN, NOTHING),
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
                    let icmp = Icmp::open(own).unwrap();
                    let other = Icmp::open(own).unwrap();
                    icmp.send(vec![
                        Message::Probe {
                            to: own,
                            with_tcp: false,
                        },
                        Message::Hint { to: own, suspect },
                    ]);
                    assert_eq!(other.hints().await.unwrap(), [(own, suspect)]);
                    let is_complete = true;
                    while icmp.answers() != (vec![own], is_complete) {
                        tokio::task::yield_now().await;
                    }
                    // The other instance has another tag, so it does not get the answer.
                    assert_eq!(other.answers(), (vec![], is_complete));
                },
            );
            tokio::time::timeout(Duration::from_secs(60), exchange)
                .await
                .unwrap()
                .unwrap();
        }
    }
}
