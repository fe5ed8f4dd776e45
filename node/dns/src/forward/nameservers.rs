//! Finds the node's upstream nameservers, from a fixed list or from `resolv.conf`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};
use std::path::PathBuf;

use caravel_net::node::DNS_PORT;
use caravel_net::{Nameserver, ResolvConf};

use crate::settings::MAX_NAMESERVERS;

#[derive(Clone, Debug)]
pub enum Nameservers {
    Fixed(Vec<SocketAddr>),
    /// A `resolv.conf` file, which is reread while the server runs.
    ResolvConf(PathBuf),
}

impl Nameservers {
    /// Returns the addresses, and the lines that were ignored. `own` has the addresses of this DNS
    /// server. They are skipped in `resolv.conf`, to avoid a forwarding loop.
    pub(crate) fn read(&self, own: &[IpAddr]) -> (Vec<SocketAddr>, Vec<String>) {
        match self {
            Self::Fixed(addresses) => (addresses.clone(), Vec::new()),
            Self::ResolvConf(path) => {
                let bytes = std::fs::read(path).unwrap_or_default();
                select(ResolvConf::parse(&String::from_utf8_lossy(&bytes)), own)
            }
        }
    }
}

fn select(mut conf: ResolvConf, own: &[IpAddr]) -> (Vec<SocketAddr>, Vec<String>) {
    if conf.nameservers.is_empty() {
        // This is libc's default.
        conf.nameservers
            .push(IpAddr::from(Ipv4Addr::LOCALHOST).into());
    }
    let mut addresses = Vec::new();
    for server in conf
        .nameservers
        .iter()
        .filter(|server| !own.contains(&server.ip))
    {
        match socket_address(server) {
            Some(address) if addresses.contains(&address) => {}
            Some(address) if addresses.len() < MAX_NAMESERVERS => addresses.push(address),
            _ => conf.ignored.push(format!("nameserver {server}")),
        }
    }
    (addresses, conf.ignored)
}

/// Returns `None` if the address is link-local and its interface does not exist.
fn socket_address(server: &Nameserver) -> Option<SocketAddr> {
    let (IpAddr::V6(ip), Some(scope)) = (server.ip, &server.scope) else {
        return Some((server.ip, DNS_PORT).into());
    };
    // The scope is an interface's name or its index.
    let index = match nix::net::if_::if_nametoindex(scope.as_str()) {
        Ok(index) if index > 0 => index,
        _ => scope.parse().ok()?,
    };
    Some(SocketAddrV6::new(ip, DNS_PORT, 0, index).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_every_usable_nameserver_except_this_server() {
        // Columns: `resolv.conf`, the selected addresses, and the number of ignored lines. This DNS
        // server's own address is 10.43.0.10.
        for (text, expected, ignored) in [
            (
                "nameserver 10.43.0.10\nnameserver ::1 # a\nnameserver ::1",
                "[[::1]:53]",
                0,
            ),
            (
                "nameserver fe80::53%lo\nnameserver fe80::54%7",
                "[[fe80::53%1]:53, [fe80::54%7]:53]",
                0,
            ),
            ("nameserver fe80::53%absent0\nnameserver x", "[]", 2),
            ("", "[127.0.0.1:53]", 0),
        ] {
            let (addresses, ignored_lines) =
                select(ResolvConf::parse(text), &[[10, 43, 0, 10].into()]);
            assert_eq!(format!("{addresses:?}"), expected);
            assert_eq!(ignored_lines.len(), ignored, "{text}");
        }
    }
}
