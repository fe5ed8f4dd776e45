//! Finds the ports on which the machine's programs listen, from the socket tables in `/proc` of the
//! current network namespace.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::net::IpAddr;

use caravel_net::Port;

/// Each table's file name, its protocol, and the state code that marks a listener in it. For UDP, a
/// listener is an unconnected socket.
const TABLES: [(&str, &str, &str); 4] = [
    ("tcp", "TCP", "0A"),
    ("tcp6", "TCP", "0A"),
    ("udp", "UDP", "07"),
    ("udp6", "UDP", "07"),
];

/// The open ports with their addresses. The unspecified address means all addresses.
#[derive(Clone, Debug, Default)]
pub struct Listeners(pub BTreeSet<(IpAddr, Port)>);

impl Listeners {
    /// The ports that are open on one of `addresses`, or on the unspecified address.
    pub fn ports(&self, addresses: &[IpAddr]) -> BTreeSet<Port> {
        let open = self
            .0
            .iter()
            .filter(|(ip, _)| ip.is_unspecified() || addresses.contains(ip));
        open.map(|(_, port)| *port).collect()
    }
}

/// Reads the listening sockets, except those whose inodes are in `ignored`.
pub fn read(ignored: &BTreeSet<u64>) -> Listeners {
    let mut found = BTreeSet::new();
    for (table, protocol, listening) in TABLES {
        // A kernel without IPv6 lacks two of the tables.
        let Ok(file) = std::fs::File::open(format!("/proc/thread-self/net/{table}")) else {
            continue;
        };
        for line in BufReader::new(file).lines().map_while(Result::ok).skip(1) {
            let Some((ip, number, state, inode)) = parse(&line) else {
                continue;
            };
            // The kernel lists TCP listeners first, so skip the rest: a busy machine has many
            // connections.
            if state != listening && protocol == "TCP" {
                break;
            }
            if state == listening && !ignored.contains(&inode) {
                found.insert((ip, Port { protocol, number }));
            }
        }
    }
    Listeners(found)
}

/// A socket's address, port, state and inode. The address is written as 32-bit words in the machine's byte order.
fn parse(line: &str) -> Option<(IpAddr, u16, &str, u64)> {
    const LOCAL_ADDRESS: usize = 1;
    const STATE: usize = 3;
    const INODE: usize = 9;
    let fields: Vec<&str> = line.split_whitespace().collect();
    let (address, port) = fields.get(LOCAL_ADDRESS)?.split_once(':')?;
    let word = |at: usize| {
        Some(
            u32::from_str_radix(address.get(at..at + 8)?, 16)
                .ok()?
                .to_ne_bytes(),
        )
    };
    let ip = match address.len() {
        8 => IpAddr::from(word(0)?),
        _ => {
            let words = [word(0)?, word(8)?, word(16)?, word(24)?];
            IpAddr::from(<[u8; 16]>::try_from(words.as_flattened()).ok()?)
        }
    };
    let (port, inode) = (
        u16::from_str_radix(port, 16).ok()?,
        fields.get(INODE)?.parse().ok()?,
    );
    Some((ip.to_canonical(), port, *fields.get(STATE)?, inode))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, UdpSocket};

    #[test]
    fn a_port_is_reported_only_for_the_address_that_its_socket_is_bound_to() {
        let (own, other) = (IpAddr::from([127, 0, 0, 91]), IpAddr::from([127, 0, 0, 92]));
        let (tcp, udp) = (
            TcpListener::bind((own, 0)).unwrap(),
            UdpSocket::bind((own, 0)).unwrap(),
        );
        let (tcp_port, udp_port) = (
            tcp.local_addr().unwrap().port(),
            udp.local_addr().unwrap().port(),
        );
        for port in [Port::tcp(tcp_port), Port::udp(udp_port)] {
            assert!(read(&BTreeSet::new()).ports(&[own]).contains(&port));
            assert!(!read(&BTreeSet::new()).ports(&[other]).contains(&port));
        }
    }
}
