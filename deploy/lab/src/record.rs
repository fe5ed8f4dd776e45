//! The description of a lab: its hosts and addresses. The description is saved as `lab.json` in the
//! lab's directory before any host is created.
//!
//! A *lab* is a test cluster on one machine, a *host* is a simulated server, node or router in the
//! lab, and a *segment* is one of the lab's /24 networks. `Layout` has the paths of the lab's
//! files.

use crate::layout::Layout;
use anyhow::Context as _;
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use std::net::{Ipv4Addr, Ipv6Addr};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Server,
    Node,
    /// A router between the segments, or in front of a node behind NAT. It has no daemon.
    Router,
}

impl Role {
    /// The daemon's sub-command.
    pub fn command(self) -> &'static str {
        match self {
            Role::Server => "server",
            Role::Node => "node",
            Role::Router => "router",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    pub name: String,
    pub role: Role,
    pub address: Ipv4Addr,
    /// For a node behind NAT and for its router, the router's public address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nat: Option<Ipv4Addr>,
}

impl Host {
    /// The address that other hosts see its packets come from.
    pub fn source(&self) -> Ipv4Addr {
        self.nat.unwrap_or(self.address)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub id: String,
    /// The subnet of the first segment, which has all the servers.
    pub subnet: Ipv4Net,
    /// The subnets of the other segments.
    #[serde(default)]
    pub further_subnets: Vec<Ipv4Net>,
    /// Whether the hosts have IPv6 addresses too.
    #[serde(default)]
    pub has_ipv6: bool,
    /// The port on this machine's loopback address that forwards to the API of the ready servers.
    pub port: u16,
    /// Whether the hosts can reach networks outside this machine.
    pub masquerade: bool,
    /// Whether IP forwarding was off on this machine before the lab turned it on.
    pub forwarding_was_off: bool,
    /// The size in bytes of each server's and node's own disk. If it is `None`, they share this
    /// machine's disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_size: Option<u64>,
    pub hosts: Vec<Host>,
}

impl Record {
    /// Returns this machine's address in the first segment.
    pub fn gateway(&self) -> Ipv4Addr {
        nth(self.subnet, 1)
    }

    pub fn subnets(&self) -> impl Iterator<Item = Ipv4Net> + '_ {
        std::iter::once(self.subnet).chain(self.further_subnets.iter().copied())
    }

    pub fn host(&self, name: &str) -> anyhow::Result<&Host> {
        let names = || {
            self.hosts
                .iter()
                .map(|h| h.name.as_str())
                .collect::<Vec<_>>()
                .join(", ")
        };
        self.hosts
            .iter()
            .find(|h| h.name == name)
            .with_context(|| format!("the lab has no host {name:?}; its hosts are {}", names()))
    }

    /// The position of the host in `hosts`, or 0 if there is no such host.
    pub fn index(&self, name: &str) -> usize {
        self.hosts
            .iter()
            .position(|h| h.name == name)
            .unwrap_or_default()
    }

    pub fn servers(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter().filter(|h| h.role == Role::Server)
    }

    pub fn nodes(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter().filter(|h| h.role == Role::Node)
    }

    /// Whether the nodes are behind NAT. The servers then run a node too.
    pub fn has_nat(&self) -> bool {
        self.hosts.iter().any(|host| host.nat.is_some())
    }

    pub fn runs_node(&self, host: &Host) -> bool {
        host.role == Role::Node || (host.role == Role::Server && self.has_nat())
    }

    /// The hosts that run pods.
    pub fn workers(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter().filter(|host| self.runs_node(host))
    }

    pub fn server_urls(&self) -> Vec<String> {
        self.servers()
            .map(|s| format!("https://{}:6443", s.address))
            .collect()
    }

    pub fn load(layout: &Layout) -> anyhow::Result<Self> {
        let path = layout.record();
        let text = std::fs::read(&path).with_context(|| {
            format!(
                "there is no lab in {}: `caravel lab up` creates one",
                layout.dir().display()
            )
        })?;
        serde_json::from_slice(&text).with_context(|| {
            format!(
                "{} is damaged; `caravel lab down` still removes the lab",
                path.display()
            )
        })
    }

    pub fn save(&self, layout: &Layout) -> anyhow::Result<()> {
        let path = layout.record();
        caravel_host::files::replace_unflushed(&path, serde_json::to_vec_pretty(self)?, 0o644)
            .with_context(|| format!("write {}", path.display()))
    }
}

/// Lists a lab's hosts: `server-1` and up from address .11, then `node-1` and up from .101. Nodes
/// are assigned to the segments round-robin. With several segments, `router` has the address .2 in
/// each segment.
pub fn hosts(subnets: &[Ipv4Net], servers: usize, nodes: usize) -> Vec<Host> {
    let numbered = |role: Role, number: usize, address: Ipv4Addr| Host {
        name: format!("{}-{number}", role.command()),
        role,
        address,
        nat: None,
    };
    let mut all = Vec::new();
    for number in 1..=servers {
        all.push(numbered(
            Role::Server,
            number,
            nth(subnets[0], 10 + number as u32),
        ));
    }
    for number in 1..=nodes {
        let subnet = subnets[(number - 1) % subnets.len()];
        all.push(numbered(
            Role::Node,
            number,
            nth(subnet, 100 + number as u32),
        ));
    }
    if subnets.len() > 1 {
        all.push(Host {
            name: "router".into(),
            role: Role::Router,
            address: nth(subnets[0], 2),
            nat: None,
        });
    }
    all
}

/// Returns the IPv6 address that corresponds to a host's IPv4 address, with a /64 for each segment:
/// 10.200.5.101 becomes fdca:0:200:5::101.
pub fn ipv6(address: Ipv4Addr) -> Ipv6Addr {
    // Each decimal digit of an octet becomes a hexadecimal digit, so that both addresses look
    // alike.
    let with_same_digits = |octet: u8| {
        let octet = u16::from(octet);
        let (hundreds, tens, ones) = (octet / 100, octet / 10 % 10, octet % 10);
        hundreds * 0x100 + tens * 0x10 + ones
    };
    let [_, b, c, d] = address.octets().map(with_same_digits);
    Ipv6Addr::new(0xfdca, 0, b, c, 0, 0, 0, d)
}

/// Returns the address at offset `n` in `subnet`.
pub fn nth(subnet: Ipv4Net, n: u32) -> Ipv4Addr {
    Ipv4Addr::from(u32::from(subnet.network()) + n)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_have_names_and_addresses() {
        let hosts = hosts(&["10.9.8.0/24".parse().unwrap()], 1, 2);
        let seen: Vec<String> = hosts
            .iter()
            .map(|h| format!("{} {}", h.name, h.address))
            .collect();
        assert_eq!(
            seen,
            [
                "server-1 10.9.8.11",
                "node-1 10.9.8.101",
                "node-2 10.9.8.102"
            ]
        );
    }
}
