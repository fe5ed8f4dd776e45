//! The network counters of a pod or the node, read through the /proc of one of its processes.

use std::collections::BTreeMap;

/// The counters of one interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NetworkStats {
    pub receive_bytes: u64,
    pub receive_packets: u64,
    pub receive_errors: u64,
    pub receive_dropped: u64,
    pub transmit_bytes: u64,
    pub transmit_packets: u64,
    pub transmit_errors: u64,
    pub transmit_dropped: u64,
}

/// The limit on reported interfaces. It is needed because a privileged pod can create any number of
/// interfaces.
const MAX_INTERFACES: usize = 64;
/// Interfaces with these name prefixes are not reported, and neither is loopback. `cv` (Caravel's
/// prefix) and `veth` are the host ends of containers' veth pairs. `docker` is Docker's bridge.
const IGNORED: [&str; 3] = ["cv", "veth", "docker"];

/// The counters by interface name.
pub type Interfaces = BTreeMap<String, NetworkStats>;

/// Returns the interfaces in a process's network namespace, or none if the process has exited.
pub fn of_process(pid: impl std::fmt::Display) -> Interfaces {
    let dev = std::fs::read(format!("/proc/{pid}/net/dev")).unwrap_or_default();
    parse(&String::from_utf8_lossy(&dev))
}

/// The name of the interface with the node's IPv4 default route.
pub(crate) fn default_interface() -> Option<String> {
    let routes = std::fs::read_to_string("/proc/net/route").ok()?;
    routes.lines().find_map(|line| {
        let mut fields = line.split_whitespace();
        let name = fields.next()?;
        // The second column is the route's destination, in hexadecimal.
        (fields.next()? == "00000000").then(|| name.to_owned())
    })
}

fn parse(dev: &str) -> Interfaces {
    dev.lines()
        .filter_map(|line| line.trim_start().split_once(':'))
        .filter(|(name, _)| *name != "lo" && !IGNORED.iter().any(|prefix| name.starts_with(prefix)))
        .filter_map(|(name, line)| Some((name.to_owned(), counters(line)?)))
        .take(MAX_INTERFACES)
        .collect()
}

fn counters(line: &str) -> Option<NetworkStats> {
    let fields: Vec<u64> = line
        .split_whitespace()
        .map(|field| field.parse().unwrap_or(0))
        .collect();
    let field = |index: usize| fields.get(index).copied();
    Some(NetworkStats {
        receive_bytes: field(0)?,
        receive_packets: field(1)?,
        receive_errors: field(2)?,
        receive_dropped: field(3)?,
        transmit_bytes: field(8)?,
        transmit_packets: field(9)?,
        transmit_errors: field(10)?,
        transmit_dropped: field(11)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_interface() {
        let dev = "Inter-|   Receive\n face |bytes\n    lo:  9 1 0 0 0 0 0 0 9 1 0 0 0 0 0 0\n  eth0: 11 2 3 7 0 0 0 0 44 5 6 8 0 0 0 0\n";
        let want = NetworkStats {
            receive_bytes: 11,
            receive_packets: 2,
            receive_errors: 3,
            transmit_bytes: 44,
            transmit_packets: 5,
            transmit_errors: 6,
            receive_dropped: 7,
            transmit_dropped: 8,
        };
        assert_eq!(parse(dev), Interfaces::from([("eth0".into(), want)]));
    }
}
