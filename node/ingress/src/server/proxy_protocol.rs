//! Reads the header of HAProxy's PROXY protocol, version 1 (a line of text) or 2 (binary). It reads
//! no byte beyond the header.

use std::io;
use std::net::IpAddr;

use ppp::{v1, v2};
use tokio::io::{AsyncRead, AsyncReadExt as _};

/// The length of the shortest header, `PROXY UNKNOWN\r\n`.
const MIN_HEADER_BYTES: usize = 15;
const MAX_TEXT_HEADER_BYTES: usize = 107;
/// The length of a binary header's fixed part, which ends with the length of the rest.
const FIXED_PART_BYTES: usize = 16;
/// The length limit of a binary header, including its TLVs.
const MAX_BINARY_HEADER_BYTES: usize = 4096;

/// Returns the client's address and the port that it connected to, or `None` for the load
/// balancer's own connection, such as a health check. The caller must apply a timeout.
pub(super) async fn read(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<Option<(IpAddr, u16)>> {
    let mut header = vec![0; MIN_HEADER_BYTES];
    stream.read_exact(&mut header).await?;
    if header.starts_with(v2::PROTOCOL_PREFIX) {
        header.push(stream.read_u8().await?);
        let rest_length = u16::from_be_bytes([header[14], header[15]]);
        let length = FIXED_PART_BYTES + usize::from(rest_length);
        if length > MAX_BINARY_HEADER_BYTES {
            return Err(io::Error::other("the PROXY protocol header is too long"));
        }
        header.resize(length, 0);
        stream.read_exact(&mut header[FIXED_PART_BYTES..]).await?;
        let parsed = v2::Header::try_from(&header[..]).map_err(io::Error::other)?;
        return Ok(match (parsed.command, parsed.addresses) {
            (v2::Command::Proxy, v2::Addresses::IPv4(addresses)) => {
                Some((addresses.source_address.into(), addresses.destination_port))
            }
            (v2::Command::Proxy, v2::Addresses::IPv6(addresses)) => Some((
                addresses.source_address.to_canonical(),
                addresses.destination_port,
            )),
            _ => None,
        });
    }
    if !header.starts_with(b"PROXY ") {
        return Err(io::Error::other("it sent no PROXY protocol header"));
    }
    while !header.ends_with(b"\n") && header.len() < MAX_TEXT_HEADER_BYTES {
        header.push(stream.read_u8().await?);
    }
    let parsed = v1::Header::try_from(&header[..]).map_err(io::Error::other)?;
    Ok(match parsed.addresses {
        v1::Addresses::Tcp4(addresses) => {
            Some((addresses.source_address.into(), addresses.destination_port))
        }
        v1::Addresses::Tcp6(addresses) => Some((
            addresses.source_address.to_canonical(),
            addresses.destination_port,
        )),
        v1::Addresses::Unknown => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_header_is_read_to_its_end_and_no_further() {
        let binary = |rest: &[u8]| [v2::PROTOCOL_PREFIX, rest].concat();
        let line = |text: &str| text.as_bytes().to_vec();
        // Version 2 with the command PROXY, TCP over IPv4, a length of 16, the source and
        // destination addresses, their ports, and a TLV without meaning.
        let ipv4 = [
            0x21, 0x11, 0, 16, 192, 0, 2, 9, 10, 0, 0, 1, 0, 9, 0, 80, 4, 0, 1, 0,
        ];
        // The result is the client's address and port, `own` for the load balancer's own
        // connection, or `refused`.
        for (header, expected) in [
            (
                line("PROXY TCP4 192.0.2.9 10.0.0.1 9 80\r\n"),
                "192.0.2.9 80",
            ),
            (
                line("PROXY TCP6 2001:db8::9 ::1 9 80\r\n"),
                "2001:db8::9 80",
            ),
            (line("PROXY UNKNOWN\r\n"), "own"),
            (binary(&ipv4), "192.0.2.9 80"),
            // The command LOCAL.
            (binary(&[0x20, 0, 0, 0]), "own"),
            // A length of 0 leaves no room for the addresses, and 65,535 exceeds the limit.
            (binary(&[0x21, 0x11, 0, 0]), "refused"),
            (binary(&[0x21, 0x11, 255, 255]), "refused"),
            (line("PROXY TCP4 192.0.2.9\r\n"), "refused"),
            (line(&"PROXY UNKNOWN ".repeat(20)), "refused"),
            (line("GET / HTTP/1.1\r\n"), "refused"),
        ] {
            let bytes = [&header[..], b"next"].concat();
            let mut stream = &bytes[..];
            let found = match read(&mut stream).await {
                Ok(ip) => {
                    assert_eq!(stream, b"next");
                    ip.map_or("own".to_owned(), |(ip, port)| format!("{ip} {port}"))
                }
                Err(_) => "refused".to_owned(),
            };
            assert_eq!(found, expected, "{header:?}");
        }
    }
}
