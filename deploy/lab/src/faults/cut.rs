//! Simulates network partitions between the hosts of a lab, which is a test cluster on one machine.
//!
//! A *cut* drops the packets from one host to another, in one direction. The sender's address is
//! added to an nftables set in the receiver's network namespace. The set is matched before any
//! other rule, so a cut also affects open connections. The set is the only record of the cut, and
//! disappears with the namespace.
//!
//! Two more sets hold the sender's IPv6 and MAC addresses. The MAC address is needed for pod
//! traffic between two hosts on one bridge, because those packets carry the pods' IP addresses.
//!
//! ```text
//! cut(node-1, server-1)    server-1 drops the packets from node-1
//! heal(node-1, server-1)   server-1 accepts them again
//! ```

use crate::layout::Layout;
use crate::network::links::mac_address;
use crate::record::{Host, Record, ipv6};
use anyhow::Context as _;
use serde::Serialize;
use serde_json::Value;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};

const TABLE: &str = "caravel_cut";
/// The sets of blocked source addresses. Only the IPv4 set counts the dropped packets.
const IPV4_SET: &str = "silenced";
const IPV6_SET: &str = "silenced6";
const MAC_SET: &str = "silenced_mac";

/// One direction of a partition: host `to` drops the packets from host `from`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Cut {
    pub from: String,
    pub to: String,
    /// Packets dropped so far.
    pub dropped: u64,
}

/// Makes `to` drop the packets from `from`. Idempotent.
pub fn cut(layout: &Layout, from: &Host, to: &Host) -> anyhow::Result<()> {
    anyhow::ensure!(
        from.name != to.name,
        "{} cannot be cut from itself",
        from.name
    );
    apply(layout, to, &commands_to_block(from.source()))
}

/// Makes `to` accept the packets from `from` again. Idempotent.
pub fn heal(layout: &Layout, from: &Host, to: &Host) -> anyhow::Result<()> {
    // The addresses are blocked first, because deleting a missing element fails.
    let block = commands_to_block(from.source());
    let unblock = commands_to_unblock(from.source());
    apply(layout, to, &format!("{block}{unblock}"))
}

/// Makes `host` accept the packets from all hosts again.
pub fn heal_all(layout: &Layout, host: &Host) -> anyhow::Result<()> {
    // The table is added first, because deleting a missing table fails.
    let commands = format!("add table inet {TABLE}\ndelete table inet {TABLE}\n");
    apply(layout, host, &commands)
}

/// Lists the current cuts, in the order of the hosts.
pub fn cuts(layout: &Layout, record: &Record) -> anyhow::Result<Vec<Cut>> {
    let mut all = Vec::new();
    for to in &record.hosts {
        let network_namespace = layout.namespace_file(&to.name, "net");
        if !network_namespace.exists() {
            continue;
        }
        let output = nft(layout, &to.name, &["-j", "list", "ruleset", "inet"], "")?;
        let ruleset: Value =
            serde_json::from_slice(&output).context("read the packet rules of a host")?;
        let blocked = blocked_sources(&ruleset);
        for from in &record.hosts {
            // The packets of a NAT router and of the node behind it have the same source address.
            // The cut is listed only for the node.
            let is_nat_router = from.nat == Some(from.address);
            if is_nat_router {
                continue;
            }
            let source = from.source();
            if let Some((_, dropped)) = blocked.iter().find(|(address, _)| *address == source) {
                all.push(Cut {
                    from: from.name.clone(),
                    to: to.name.clone(),
                    dropped: *dropped,
                });
            }
        }
    }
    Ok(all)
}

fn apply(layout: &Layout, host: &Host, commands: &str) -> anyhow::Result<()> {
    nft(layout, &host.name, &["-f", "-"], commands)?;
    Ok(())
}

/// The chain's priority of -300 puts it before connection tracking.
fn commands_to_block(source: Ipv4Addr) -> String {
    let (source_ipv6, source_mac) = (ipv6(source), mac_address(source));
    format!(
        "add table inet {TABLE}\n\
         add set inet {TABLE} {IPV4_SET} {{ type ipv4_addr; counter; }}\n\
         add chain inet {TABLE} prerouting {{ type filter hook prerouting priority -300; }}\n\
         flush chain inet {TABLE} prerouting\n\
         add rule inet {TABLE} prerouting ip saddr @{IPV4_SET} drop\n\
         add element inet {TABLE} {IPV4_SET} {{ {source} }}\n\
         add set inet {TABLE} {IPV6_SET} {{ type ipv6_addr; }}\n\
         add rule inet {TABLE} prerouting ip6 saddr @{IPV6_SET} drop\n\
         add element inet {TABLE} {IPV6_SET} {{ {source_ipv6} }}\n\
         add set inet {TABLE} {MAC_SET} {{ type ether_addr; }}\n\
         add rule inet {TABLE} prerouting ether saddr @{MAC_SET} drop\n\
         add element inet {TABLE} {MAC_SET} {{ {source_mac} }}\n"
    )
}

fn commands_to_unblock(source: Ipv4Addr) -> String {
    let (source_ipv6, source_mac) = (ipv6(source), mac_address(source));
    format!(
        "delete element inet {TABLE} {IPV4_SET} {{ {source} }}\n\
         delete element inet {TABLE} {IPV6_SET} {{ {source_ipv6} }}\n\
         delete element inet {TABLE} {MAC_SET} {{ {source_mac} }}\n"
    )
}

/// Extracts from nft's JSON output each blocked address and its number of dropped packets.
fn blocked_sources(ruleset: &Value) -> Vec<(Ipv4Addr, u64)> {
    let objects = ruleset["nftables"].as_array().into_iter().flatten();
    let sets = objects
        .filter_map(|object| object.get("set"))
        .filter(|set| set["table"] == TABLE && set["name"] == IPV4_SET);
    let elements = sets.flat_map(|set| set["elem"].as_array().into_iter().flatten());
    elements
        .filter_map(|element| {
            let address = element["elem"]["val"].as_str()?.parse().ok()?;
            let packets = element["elem"]["counter"]["packets"].as_u64();
            Some((address, packets.unwrap_or_default()))
        })
        .collect()
}

/// Runs nft in a host's network namespace with `commands` as its input, and returns nft's output.
/// Never combine `-j` with commands that are not JSON: nft then does nothing, and reports success.
pub(crate) fn nft(
    layout: &Layout,
    host: &str,
    args: &[&str],
    commands: &str,
) -> anyhow::Result<Vec<u8>> {
    let pin = layout.namespace_file(host, "net");
    let mut child = Command::new("nsenter")
        .arg(format!("--net={}", pin.display()))
        .arg("nft")
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("run nft on a host (Debian packages nftables, util-linux)")?;
    let mut input = child.stdin.take().context("standard input")?;
    input.write_all(commands.as_bytes())?;
    drop(input);
    let out = child.wait_with_output()?;
    anyhow::ensure!(
        out.status.success(),
        "the packet rules of {host} cannot be changed (is the lab up?):\n{}",
        String::from_utf8_lossy(&out.stderr)
    );
    Ok(out.stdout)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn cuts_are_read_from_the_kernels_set() {
        let element = |address: &str, packets: u64| json!({"elem": {"val": address, "counter": {"packets": packets, "bytes": 1}}});
        let ruleset = json!({"nftables": [
            {"metainfo": {}},
            {"set": {"table": "other", "name": IPV4_SET, "elem": [element("10.0.0.9", 1)]}},
            {"set": {"table": TABLE, "name": IPV4_SET, "elem": [element("10.0.0.1", 7), element("10.0.0.2", 0)]}},
        ]});
        let expected = [("10.0.0.1", 7), ("10.0.0.2", 0)].map(|(a, n)| (a.parse().unwrap(), n));
        assert_eq!(blocked_sources(&ruleset), expected);
        assert_eq!(blocked_sources(&json!({"nftables": []})), []);
    }
}
