//! Keeps one pod from filling the node's conntrack table, which would stop all new connections.
//!
//! A pod may hold as many entries as are still free. One pod can therefore take half of the table,
//! two pods a third each, and so on. A pod above that *limit* loses the entries of its closed
//! connections. If it is still above, it gets no new connections.
//!
//! The entries are counted by a dump of the table, which is needed only while the table is more
//! than half full. A rate limit in the kernel keeps a pod from filling the rest between two dumps.
//! The kernel's `ct count` is not used: it ignores closed connections, and walks a pod's whole
//! list of connections for each new one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use caravel_net::{Cidrs, Family};

use super::{
    Netlink, SOURCE, TUPLE_ORIGINAL, TUPLE_REPLY, TcpState, address, attribute, delete_flows_if,
    tcp_flow,
};
use crate::nftables::syntax::Syntax as _;

/// The name of the nftables table, in the family `inet`.
pub(crate) const TABLE: &str = "caravel-conntrack";
/// Only the first packet of a connection has no confirmed entry.
const SKIP_TRACKED: &str = "ct status confirmed accept";

/// The number of entries in the conntrack table, and its size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fill {
    pub count: u64,
    pub max: u64,
}

/// A pod's end of a connection. Each role has its own limit, so that a pod's clients cannot stop
/// the connections that it opens itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    Client,
    Server,
}

/// A pod's UID, and its role in the connections that are counted.
pub type Holder = (String, Role);
/// The UID of the local pod that has each IP.
pub type PodIps = BTreeMap<IpAddr, String>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Entries {
    open: u64,
    closed: u64,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Excess {
    /// The holders whose closed connections must be forgotten.
    purged: BTreeSet<Holder>,
    /// The holders that get no new connections, each with its number of entries.
    pub limited: BTreeMap<Holder, u64>,
}

impl Fill {
    /// Fails until a rule has loaded conntrack's module.
    pub fn read() -> io::Result<Self> {
        let read = |name: &str| -> io::Result<u64> {
            let text = std::fs::read_to_string(format!("/proc/sys/net/netfilter/{name}"))?;
            text.trim().parse().map_err(io::Error::other)
        };
        Ok(Self {
            count: read("nf_conntrack_count")?,
            max: read("nf_conntrack_max")?,
        })
    }

    /// The floor spares ordinary pods when something else has filled the table.
    fn limit(self) -> u64 {
        self.max.saturating_sub(self.count).max(self.max / 32)
    }
}

impl Excess {
    /// Finds the pods that are above the limit.
    pub fn observe(pods: &PodIps, fill: Fill) -> io::Result<Self> {
        if fill.count <= fill.limit() {
            return Ok(Self::default());
        }
        let mut counts = BTreeMap::<(&str, Role), Entries>::new();
        Netlink::open()?.dump(|_, flow| {
            if let Some(holder) = holder(flow, pods) {
                let entries = counts.entry(holder).or_default();
                if is_closed(flow) {
                    entries.closed += 1;
                } else {
                    entries.open += 1;
                }
            }
        })?;
        Ok(Self::decide(&counts, fill))
    }

    fn decide(counts: &BTreeMap<(&str, Role), Entries>, fill: Fill) -> Self {
        let (mut excess, mut after) = (Self::default(), fill);
        for (&(uid, role), entries) in counts {
            if entries.closed > 0 && entries.open + entries.closed > fill.limit() {
                excess.purged.insert((uid.to_owned(), role));
                after.count = after.count.saturating_sub(entries.closed);
            }
        }
        for (&(uid, role), entries) in counts {
            if entries.open > after.limit() {
                excess.limited.insert((uid.to_owned(), role), entries.open);
            }
        }
        excess
    }

    /// Deletes the entries of closed connections, as the kernel does when the table is nearly full.
    pub fn purge(&self, pods: &PodIps) -> io::Result<()> {
        if self.purged.is_empty() {
            return Ok(());
        }
        let is_purged = |(uid, role): (&str, Role)| self.purged.contains(&(uid.to_owned(), role));
        delete_flows_if(|flow| is_closed(flow) && holder(flow, pods).is_some_and(is_purged))
    }

    /// The addresses that get no new connections in a role.
    pub fn addresses(&self, pods: &PodIps) -> BTreeSet<(Role, IpAddr)> {
        let mut addresses = BTreeSet::new();
        for (uid, role) in self.limited.keys() {
            let own = pods.iter().filter(|(_, owner)| *owner == uid);
            addresses.extend(own.map(|(ip, _)| (*role, *ip)));
        }
        addresses
    }
}

/// A flow counts for its client if that is a local pod, and otherwise for its server.
fn holder<'a>(flow: &[u8], pods: &'a PodIps) -> Option<(&'a str, Role)> {
    let sender = |direction: u16| pods.get(&address(attribute(flow, direction)?, SOURCE.0)?);
    match sender(TUPLE_ORIGINAL) {
        Some(uid) => Some((uid.as_str(), Role::Client)),
        None => Some((sender(TUPLE_REPLY)?.as_str(), Role::Server)),
    }
}

fn is_closed(flow: &[u8]) -> bool {
    tcp_flow(flow).is_some_and(|flow| flow.state == TcpState::Closed)
}

/// Returns the nft commands that create a base chain, or empty it.
fn chain(name: &str, hook: &str) -> String {
    format!(
        "add chain inet {TABLE} {name} {{ type filter hook {hook}; }}
flush chain inet {TABLE} {name}
add rule inet {TABLE} {name} {SKIP_TRACKED}
"
    )
}

/// Returns the nft script that drops the new connections of `limited`. The node's own connections,
/// such as probes, pass. An address expires unless the script is repeated, so that a stopped daemon
/// leaves no pod blocked.
pub fn blocking_script(pod_cidrs: Cidrs, limited: &BTreeSet<(Role, IpAddr)>) -> String {
    let mut script = format!("add table inet {TABLE}\n");
    // A server's address is known only after the Services' DNAT.
    for (role, name, hook, field) in [
        (Role::Client, "clients", "prerouting priority -150", "saddr"),
        (Role::Server, "servers", "forward priority -30", "daddr"),
    ] {
        script += &chain(name, hook);
        for family in pod_cidrs.families() {
            let (ip, address_type) = (family.ip(), family.addr());
            script += &format!(
                "add set inet {TABLE} {name}-{ip} {{ type {address_type}; timeout 2m; }}
flush set inet {TABLE} {name}-{ip}
add rule inet {TABLE} {name} ct state new {ip} {field} @{name}-{ip} drop
"
            );
            for (_, address) in limited
                .iter()
                .filter(|(of, address)| *of == role && family.has(*address))
            {
                script += &format!("add element inet {TABLE} {name}-{ip} {{ {address} }}\n");
            }
        }
    }
    script
}

/// Returns the nft script that lets a pod open a quarter of the table's `max` entries at once, and
/// an eighth in each second after that. It needs the kernel's module `nft_limit`, so it is a
/// transaction of its own.
pub fn rate_script(pod_cidrs: Cidrs, max: u64) -> String {
    let (rate, burst) = ((max / 8).max(1), (max / 4).max(1));
    let mut script = format!("add table inet {TABLE}\n");
    script += &chain("rates", "prerouting priority -149");
    for range in pod_cidrs.iter().map(|range| range.trunc()) {
        let family = Family::of(range.addr());
        let (ip, address_type) = (family.ip(), family.addr());
        script += &format!(
            "add set inet {TABLE} rates-{ip} {{ type {address_type}; size 65535; flags dynamic, timeout; timeout 10s; }}
add rule inet {TABLE} rates ct state new {ip} saddr {range} update @rates-{ip} {{ {ip} saddr limit rate over {rate}/second burst {burst} packets }} drop
"
        );
    }
    script
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::{Firewall as _, Nft, RuleDiff};
    use std::net::UdpSocket;

    #[test]
    fn a_pod_may_hold_as_many_entries_as_are_free() {
        // Columns: the open and the closed entries of the pods `a` and `b`, the entries of others,
        // and the pods that are purged and limited. The table has 3200 entries.
        #[rustfmt::skip] // a table
        let cases = [
            ([(1600, 0), (0, 0)], 0, "", ""),
            ([(1601, 0), (10, 0)], 0, "", "a"),
            ([(1100, 0), (1100, 0)], 0, "", "ab"),
            ([(100, 2500), (500, 10)], 0, "ab", ""),
            ([(1700, 100), (10, 10)], 0, "a", "a"),
            ([(100, 0), (101, 0)], 2999, "", "b"),
        ];
        for (pods, others, purged, limited) in cases {
            let (mut counts, mut count) = (BTreeMap::new(), others);
            for (uid, (open, closed)) in ["a", "b"].into_iter().zip(pods) {
                counts.insert((uid, Role::Client), Entries { open, closed });
                count += open + closed;
            }
            let excess = Excess::decide(&counts, Fill { count, max: 3200 });
            let found: [String; 2] = [
                excess.purged.iter().map(|(uid, _)| uid.as_str()).collect(),
                excess.limited.keys().map(|(uid, _)| uid.as_str()).collect(),
            ];
            assert_eq!(found, [purged, limited], "{pods:?}");
        }
    }

    #[test]
    fn the_kernel_accepts_the_rules_and_its_entries_are_counted_by_pod() {
        if caravel_support::skip::without_root() {
            return;
        }
        let in_namespace = std::thread::spawn(|| {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            let mut ip = std::process::Command::new("ip");
            assert!(
                ip.args(["link", "set", "lo", "up"])
                    .status()
                    .unwrap()
                    .success()
            );
            let ranges: Cidrs = "127.1.0.0/16,fd42::/56".parse().unwrap();
            let apply = |script: String| Nft.apply(&RuleDiff { script }).unwrap();
            apply(blocking_script(ranges, &BTreeSet::new()));
            apply(rate_script(ranges, 131_072));
            let (busy, quiet) = (IpAddr::from([127, 1, 0, 2]), IpAddr::from([127, 1, 0, 3]));
            let socket = UdpSocket::bind((busy, 0)).unwrap();
            for port in 1..=60 {
                socket.send_to(b"a", (quiet, port)).unwrap();
            }
            let pods = PodIps::from([(busy, "busy".into()), (quiet, "quiet".into())]);
            let fill = Fill {
                count: 60,
                max: 100,
            };
            let excess = Excess::observe(&pods, fill).unwrap();
            let expected = BTreeMap::from([(("busy".to_owned(), Role::Client), 60)]);
            assert_eq!(excess.limited, expected);
            let addresses = excess.addresses(&pods);
            assert_eq!(addresses, BTreeSet::from([(Role::Client, busy)]));
            apply(blocking_script(ranges, &addresses));
            apply(rate_script(ranges, 131_072));
        });
        in_namespace.join().unwrap();
    }
}
