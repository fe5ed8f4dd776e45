//! The DNS server for the simulated hosts of a lab, which is a test cluster on one machine. It
//! listens on the hosts' gateway address, serves the lab's own zone, and forwards other queries to
//! this machine's resolvers.
//!
//! `NAME.caravel.test` resolves to the host of that name, and any other name in the zone, such as
//! `www.caravel.test`, to this machine. Tests therefore have names outside the cluster that always
//! resolve. In a lab without outside access, all other names get NXDOMAIN at once, so that no
//! client waits for a timeout.

use crate::record::Record;
use crate::spawn;
use anyhow::Context as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::sync::Semaphore;

pub const ZONE: &str = "caravel.test";
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_QUERIES: usize = 256;
const TTL: u32 = 30;
const TYPE_A: u16 = 1;

#[derive(Clone, Copy)]
enum Code {
    NoError = 0,
    ServerFailure = 2,
    NoSuchName = 3,
}

/// Serves DNS over UDP. `record` describes the lab and its hosts.
pub async fn run(record: &Record) -> anyhow::Result<()> {
    let address = SocketAddr::from((record.gateway(), 53));
    let socket = Arc::new(
        UdpSocket::bind(address)
            .await
            .with_context(|| format!("listen on {address}/udp"))?,
    );
    // `masquerade` is set if the lab has outside access.
    let upstreams: Arc<[SocketAddr]> = if record.masquerade {
        upstreams().into()
    } else {
        Arc::new([])
    };
    let permits = Arc::new(Semaphore::new(MAX_QUERIES));
    let record = Arc::new(record.clone());
    let mut buffer = vec![0; 4096];
    loop {
        let Ok((length, client)) = socket.recv_from(&mut buffer).await else {
            continue;
        };
        // Queries beyond the concurrency limit are dropped; clients retry.
        let Ok(permit) = permits.clone().try_acquire_owned() else {
            continue;
        };
        let query = buffer[..length].to_vec();
        let (socket, upstreams, record) = (socket.clone(), upstreams.clone(), record.clone());
        spawn::serve(async move {
            let _permit = permit;
            let Some((name, query_type, end)) = parse_question(&query) else {
                return;
            };
            let reply = match resolve_in_zone(&record, &name) {
                Some(address) => build_response(
                    &query[..end],
                    Code::NoError,
                    (query_type == TYPE_A).then_some(address),
                ),
                None if upstreams.is_empty() => {
                    build_response(&query[..end], Code::NoSuchName, None)
                }
                None => forward(&query, &upstreams)
                    .await
                    .unwrap_or_else(|| build_response(&query[..end], Code::ServerFailure, None)),
            };
            let _ = socket.send_to(&reply, client).await;
        });
    }
}

/// This machine's resolvers.
fn upstreams() -> Vec<SocketAddr> {
    let text = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let addresses = text
        .lines()
        .filter_map(|l| l.trim().strip_prefix("nameserver"))
        .filter_map(|a| a.trim().parse::<IpAddr>().ok());
    addresses
        .take(3)
        .map(|ip| SocketAddr::from((ip, 53)))
        .collect()
}

async fn forward(query: &[u8], upstreams: &[SocketAddr]) -> Option<Vec<u8>> {
    for upstream in upstreams {
        let exchange = async {
            let any = if upstream.is_ipv4() {
                "0.0.0.0:0"
            } else {
                "[::]:0"
            };
            let socket = UdpSocket::bind(any).await.ok()?;
            socket.connect(upstream).await.ok()?;
            socket.send(query).await.ok()?;
            let mut buffer = vec![0; 4096];
            let length = socket.recv(&mut buffer).await.ok()?;
            buffer.truncate(length);
            // The first two bytes are the message ID.
            (buffer.get(..2) == query.get(..2)).then_some(buffer)
        };
        if let Ok(Some(reply)) = tokio::time::timeout(UPSTREAM_TIMEOUT, exchange).await {
            return Some(reply);
        }
    }
    None
}

fn resolve_in_zone(record: &Record, name: &str) -> Option<Ipv4Addr> {
    let host = match name.strip_suffix(ZONE)? {
        "" => "",
        subdomain => subdomain.strip_suffix('.')?,
    };
    Some(
        record
            .hosts
            .iter()
            .find(|h| h.name == host)
            .map_or(record.gateway(), |h| h.address),
    )
}

/// Parses a query with one question. Returns the name (in lower case, without the final dot), the
/// type, and the offset at which the question ends.
fn parse_question(query: &[u8]) -> Option<(String, u16, usize)> {
    let header = query.get(..12)?;
    // The response bit and the opcode must be zero. Bytes 4 and 5 are the number of questions.
    let is_query = header[2] & 0xf8 == 0;
    if !is_query || header[4..6] != [0, 1] {
        return None;
    }
    let mut name = String::new();
    let mut at = 12;
    loop {
        let length = usize::from(*query.get(at)?);
        at += 1;
        if length == 0 {
            break;
        }
        if length > 63 {
            return None;
        }
        if !name.is_empty() {
            name.push('.');
        }
        name.push_str(&String::from_utf8_lossy(query.get(at..at + length)?).to_ascii_lowercase());
        at += length;
    }
    let query_type = u16::from_be_bytes([*query.get(at)?, *query.get(at + 1)?]);
    // The question ends with two bytes for the type and two for the class.
    let end = at + 4;
    (end <= query.len()).then_some((name, query_type, end))
}

/// Builds a response. `query` must be truncated after its question.
fn build_response(query: &[u8], code: Code, address: Option<Ipv4Addr>) -> Vec<u8> {
    let mut reply = query.to_vec();
    // Set the flags: response, authoritative, recursion desired as in the query, recursion
    // available.
    reply[2] = 0x84 | (query[2] & 1);
    reply[3] = 0x80 | code as u8;
    // Clear the counts of answer, authority and additional records.
    reply[6..12].fill(0);
    if let Some(address) = address {
        // Add one answer: a pointer to the question's name, type A, class IN, the TTL and 4 bytes.
        reply[7] = 1;
        reply.extend([0xc0, 12, 0, 1, 0, 1]);
        reply.extend(TTL.to_be_bytes());
        reply.extend([0, 4]);
        reply.extend(address.octets());
    }
    reply
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_questions_and_answers_them() {
        let mut query = vec![0xab, 0xcd, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        query.extend(b"\x03WWW\x07caravel\x04test\x00\x00\x01\x00\x01");
        let (name, query_type, end) = parse_question(&query).unwrap();
        assert_eq!(
            (name.as_str(), query_type, end),
            ("www.caravel.test", TYPE_A, query.len())
        );
        let reply = build_response(
            &query[..end],
            Code::NoError,
            Some(Ipv4Addr::new(1, 2, 3, 4)),
        );
        assert_eq!(&reply[..8], [0xab, 0xcd, 0x85, 0x80, 0, 1, 0, 1]);
        assert_eq!(&reply[reply.len() - 4..], [1, 2, 3, 4]);
        for cut in 0..query.len() {
            assert!(parse_question(&query[..cut]).is_none(), "{cut}");
        }
    }

    #[test]
    fn names_in_the_lab_zone_resolve() {
        let subnet = "10.9.8.0/24".parse().unwrap();
        let (servers, nodes) = (1, 0);
        let record = Record {
            id: String::new(),
            subnet,
            port: 1,
            masquerade: false,
            forwarding_was_off: false,
            hosts: crate::record::hosts(&[subnet], servers, nodes),
            ..Record::default()
        };
        for (name, expected) in [
            ("server-1.caravel.test", Some("10.9.8.11")),
            ("www.caravel.test", Some("10.9.8.1")),
            ("caravel.test", Some("10.9.8.1")),
            ("notcaravel.test", None),
            ("example.com", None),
        ] {
            assert_eq!(
                resolve_in_zone(&record, name)
                    .map(|a| a.to_string())
                    .as_deref(),
                expected,
                "{name}"
            );
        }
    }
}
