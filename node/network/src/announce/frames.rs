//! Encodes and parses the Ethernet frames that a virtual IP needs: ARP (RFC 826 and 5227),
//! neighbour discovery (RFC 4861), and Caravel's own advertisements (ADR 23). It does no I/O.
//!
//! Machines broadcast Caravel's advertisements to elect the owner of each virtual IP. Each contains
//! the sender's ID and its *claim* to each address, such as "held" or "released". It also contains
//! the cluster's *generation*, a number that rises when the cluster is restored.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::election::Claim;

pub(super) type Mac = [u8; 6];

pub(super) const ARP: u16 = 0x0806;
pub(super) const IPV6: u16 = 0x86dd;
/// IEEE 802's first EtherType for local use.
pub(super) const ADVERTISEMENT: u16 = 0x88b5;
/// The ICMPv6 type of a neighbour solicitation.
pub(super) const SOLICITATION: u8 = 135;

const BROADCAST: Mac = [0xff; 6];
/// The start of an ARP packet: Ethernet, IPv4, and the lengths of their addresses.
const ARP_HEAD: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ARP_REQUEST: u8 = 1;
const ARP_REPLY: u8 = 2;
/// The target's MAC address in an ARP request.
const UNKNOWN_MAC: Mac = [0; 6];
const ETHERNET_HEADER_BYTES: usize = 14;
const MIN_FRAME_BYTES: usize = 60;
const MAGIC: &[u8] = b"caravel1";
/// The offset of an advertisement's first claim, counted from the end of `MAGIC`.
const CLAIMS_OFFSET: usize = 9;
/// An encoded claim is a code and a 16-byte address.
const CLAIM_BYTES: usize = 17;
/// The number of claims per frame, chosen to fit IPv6's minimum MTU.
const CLAIMS_PER_FRAME: usize = 64;
/// The claims, indexed by their codes. `Poor` is the claim of a sender that is poorly suited to own
/// the address.
const CLAIM_CODES: [Claim; 4] = [Claim::Released, Claim::Poor, Claim::Claiming, Claim::Held];

/// A decoded frame from the link.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ReceivedFrame {
    /// An ARP request or a neighbour solicitation for `target`.
    Request { target: IpAddr, from: (Mac, IpAddr) },
    Claims {
        sender: u64,
        generation: Option<u64>,
        claims: Vec<(IpAddr, Claim)>,
    },
}

/// Reads `N` bytes at the offset `at`.
fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

pub(super) fn parse(frame: &[u8]) -> Option<ReceivedFrame> {
    let body = frame.get(ETHERNET_HEADER_BYTES..)?;
    let source_mac: Mac = field(frame, 6)?;
    let ether_type = u16::from_be_bytes(field(frame, 12)?);
    match ether_type {
        ARP => parse_arp_request(body),
        IPV6 => parse_solicitation(source_mac, body),
        ADVERTISEMENT => parse_advertisement(body.strip_prefix(MAGIC)?),
        _ => None,
    }
}

fn parse_arp_request(packet: &[u8]) -> Option<ReceivedFrame> {
    let head: [u8; 6] = field(packet, 0)?;
    let operation: [u8; 2] = field(packet, 6)?;
    let sender_mac: Mac = field(packet, 8)?;
    let sender_ip: [u8; 4] = field(packet, 14)?;
    let target_ip: [u8; 4] = field(packet, 24)?;
    let is_request = head == ARP_HEAD && operation == [0, ARP_REQUEST];
    let is_announcement = sender_ip == target_ip;
    if !is_request || is_announcement {
        return None;
    }
    Some(ReceivedFrame::Request {
        target: target_ip.into(),
        from: (sender_mac, sender_ip.into()),
    })
}

fn parse_solicitation(source_mac: Mac, packet: &[u8]) -> Option<ReceivedFrame> {
    const ICMPV6: u8 = 58;
    let [next_header, hop_limit] = field::<2>(packet, 6)?;
    let source_ip: [u8; 16] = field(packet, 8)?;
    let [icmp_type, icmp_code] = field::<2>(packet, 40)?;
    let target_ip: [u8; 16] = field(packet, 48)?;
    let is_solicitation = next_header == ICMPV6 && icmp_type == SOLICITATION && icmp_code == 0;
    let has_passed_router = hop_limit != 255;
    if !is_solicitation || has_passed_router {
        return None;
    }
    Some(ReceivedFrame::Request {
        target: target_ip.into(),
        from: (source_mac, source_ip.into()),
    })
}

/// Parses the part after `MAGIC`: the sender's ID (8 bytes), the number of claims (1 byte), the
/// claims, and the generation (8 bytes). Claims that cannot be decoded are skipped.
fn parse_advertisement(body: &[u8]) -> Option<ReceivedFrame> {
    let sender = u64::from_be_bytes(field(body, 0)?);
    let count = usize::from(*body.get(8)?);
    let parse_claim = |index: usize| {
        let start = CLAIMS_OFFSET + index * CLAIM_BYTES;
        let code = *body.get(start)?;
        let claim = *CLAIM_CODES.get(usize::from(code))?;
        let address = IpAddr::from(field::<16>(body, start + 1)?);
        Some((address.to_canonical(), claim))
    };
    // The frame holds the generation plus one, so that the zero padding of a frame without a
    // generation decodes as `None`.
    let generation_plus_one =
        field::<8>(body, CLAIMS_OFFSET + count * CLAIM_BYTES).map_or(0, u64::from_be_bytes);
    Some(ReceivedFrame::Claims {
        sender,
        generation: generation_plus_one.checked_sub(1),
        claims: (0..count).filter_map(parse_claim).collect(),
    })
}

fn ethernet_frame(to: Mac, from: Mac, kind: u16, body: &[&[u8]]) -> Vec<u8> {
    let mut frame = [&to[..], &from, &kind.to_be_bytes(), &body.concat()].concat();
    frame.resize(frame.len().max(MIN_FRAME_BYTES), 0);
    frame
}

/// Encodes the claims as broadcast advertisements, in as many frames as they need.
pub(super) fn claims(
    own: Mac,
    sender: u64,
    generation: Option<u64>,
    claims: &[(IpAddr, Claim)],
) -> Vec<Vec<u8>> {
    let entry = |(address, claim): &(IpAddr, Claim)| {
        let octets = match address {
            IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
            IpAddr::V6(ip) => ip.octets(),
        };
        std::iter::once(*claim as u8).chain(octets)
    };
    let generation = generation
        .map_or(0, |generation| generation.saturating_add(1))
        .to_be_bytes();
    let encode = |chunk: &[(IpAddr, Claim)]| {
        let entries: Vec<u8> = chunk.iter().flat_map(entry).collect();
        let body = [
            MAGIC,
            &sender.to_be_bytes(),
            &[chunk.len() as u8],
            &entries,
            &generation,
        ];
        ethernet_frame(BROADCAST, own, ADVERTISEMENT, &body)
    };
    claims.chunks(CLAIMS_PER_FRAME).map(encode).collect()
}

/// Builds the frame that maps `address` to the MAC address `own`: a reply to `requester`, or an
/// announcement to all hosts if that is `None`.
pub(super) fn reply_or_announcement(
    own: Mac,
    address: IpAddr,
    requester: Option<(Mac, IpAddr)>,
) -> Vec<u8> {
    match (address, requester) {
        (IpAddr::V4(ip), Some((mac, IpAddr::V4(to)))) => arp(mac, ARP_REPLY, (own, ip), (mac, to)),
        (IpAddr::V4(ip), _) => arp(BROADCAST, ARP_REQUEST, (own, ip), (UNKNOWN_MAC, ip)),
        // A requester without an address (`::`) gets the multicast of the next arm instead.
        (IpAddr::V6(ip), Some((mac, IpAddr::V6(to)))) if !to.is_unspecified() => {
            neighbour_advertisement((own, ip), (mac, to), true)
        }
        (IpAddr::V6(ip), _) => {
            let all_nodes = (
                [0x33, 0x33, 0, 0, 0, 1],
                Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1),
            );
            neighbour_advertisement((own, ip), all_nodes, false)
        }
    }
}

fn arp(to: Mac, operation: u8, sender: (Mac, Ipv4Addr), target: (Mac, Ipv4Addr)) -> Vec<u8> {
    let (from_ip, to_ip) = (sender.1.octets(), target.1.octets());
    let body = [
        &ARP_HEAD[..],
        &[0, operation],
        &sender.0,
        &from_ip,
        &target.0,
        &to_ip,
    ];
    ethernet_frame(to, sender.0, ARP, &body)
}

fn neighbour_advertisement(
    from: (Mac, Ipv6Addr),
    to: (Mac, Ipv6Addr),
    is_solicited: bool,
) -> Vec<u8> {
    let (source, destination) = (from.1.octets(), to.1.octets());
    // Both values include the override flag (0x20), which makes hosts replace their cached entry.
    let flags = if is_solicited { 0x60 } else { 0x20 };
    // The fields are the type (136), code, checksum and flags, the target address, and the option
    // that carries the target's MAC address.
    let mut icmp = [
        &[136, 0, 0, 0, flags, 0, 0, 0][..],
        &source,
        &[2, 1],
        &from.0,
    ]
    .concat();
    // The checksum also covers a pseudo-header: both addresses, the length (32) and the protocol.
    let summed = [&source[..], &destination, &[0, 32, 0, 58], &icmp].concat();
    icmp[2..4].copy_from_slice(&crate::kernel::raw::checksum(&summed));
    // The IPv6 header has the version, the payload length, the next header and the hop limit.
    let body = [
        &[0x60, 0, 0, 0, 0, 32, 58, 255][..],
        &source,
        &destination,
        &icmp,
    ];
    ethernet_frame(to.0, from.0, IPV6, &body)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: Mac = [2, 0, 0, 0, 0, 1];

    #[test]
    fn claims_round_trip_and_truncated_frames_do_not_panic() {
        let address = |n: u8| {
            if n.is_multiple_of(2) {
                IpAddr::from([192, 0, 2, n])
            } else {
                IpAddr::from([n | 0x80; 16])
            }
        };
        let sent: Vec<_> = (0..100)
            .map(|n| (address(n), CLAIM_CODES[usize::from(n % 4)]))
            .collect();
        let mut received = Vec::new();
        for frame in claims(OWN, 7, None, &sent) {
            let Some(ReceivedFrame::Claims {
                sender: 7,
                generation: None,
                claims,
            }) = parse(&frame)
            else {
                panic!("{frame:?}")
            };
            received.extend(claims);
            (0..frame.len()).for_each(|length| drop(parse(&frame[..length])));
        }
        assert_eq!(received, sent);
    }

    #[test]
    fn a_frame_of_an_earlier_release_has_no_generation() {
        for (count, sent) in [(1, 0), (1, 1_798_500_000), (2, 7)] {
            let held = vec![(IpAddr::from([192, 0, 2, 1]), Claim::Held); count];
            let generation = |frame: &[u8]| match parse(frame) {
                Some(ReceivedFrame::Claims {
                    generation, claims, ..
                }) if claims == held => generation,
                other => panic!("{other:?}"),
            };
            let mut frame = claims(OWN, 7, Some(sent), &held).remove(0);
            assert_eq!(generation(&frame), Some(sent));
            // Cut the generation off, and pad the frame as an earlier release would.
            frame.truncate(
                ETHERNET_HEADER_BYTES + MAGIC.len() + CLAIMS_OFFSET + count * CLAIM_BYTES,
            );
            frame.resize(frame.len().max(MIN_FRAME_BYTES), 0);
            assert_eq!(generation(&frame), None);
        }
    }

    #[test]
    fn only_requests_are_parsed_and_not_replies_or_announcements() {
        let (requester, target) = (Ipv4Addr::new(192, 0, 2, 1), Ipv4Addr::new(192, 0, 2, 9));
        let parsed = parse(&arp(
            BROADCAST,
            ARP_REQUEST,
            (OWN, requester),
            (UNKNOWN_MAC, target),
        ));
        let (target, from) = (target.into(), (OWN, requester.into()));
        assert_eq!(parsed, Some(ReceivedFrame::Request { target, from }));
        assert_eq!(parse(&reply_or_announcement(OWN, target, None)), None);
        assert_eq!(parse(&reply_or_announcement(OWN, target, Some(from))), None);
    }
}
