//! Builds the network of a lab, which is a test cluster of simulated hosts on one machine. Each
//! *segment* (a /24 network) is a bridge on this machine, and each host is attached to one with a
//! veth pair. Firewall rules connect the lab to the outside, or cut it off.
//!
//! ```text
//! segment 0, 10.200.5.0/24   this machine .1, router .2, server-1 .11, node-1 .101
//! segment 1, 10.200.6.0/24   this machine .1, router .2, node-2 .102
//! ```
//!
//! In a lab with NAT, each node is on a private bridge behind its own NAT router. For both the node
//! and that router, `Host::nat` holds the router's address on the segment.
//!
//! The `Record` lists the lab's hosts and subnets, and the `Layout` names its links and files. Each
//! step runs `ip` or `nft`, which are installed wherever a lab runs and have readable errors.

use crate::layout::Layout;
use crate::network::nat;
use crate::record::{Host, Record, Role, ipv6, nth};
use anyhow::Context as _;
use serde_json::Value;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, Stdio};

/// The gateway's position in each subnet. On a segment, the gateway is this machine. On a private
/// bridge, it is the NAT router.
const GATEWAY: u32 = 1;
/// The position in each segment's subnet of the router between the segments.
const ROUTER: u32 = 2;

/// Returns this machine's IPv4 routes and addresses, as the JSON output of `ip`.
pub fn in_use() -> anyhow::Result<(Value, Value)> {
    let query = |args: &[&str]| -> anyhow::Result<Value> {
        let out = Command::new("ip")
            .args(args)
            .output()
            .context("run ip (Debian package iproute2)")?;
        anyhow::ensure!(
            out.status.success(),
            "ip {}: {}",
            args.join(" "),
            String::from_utf8_lossy(&out.stderr)
        );
        Ok(serde_json::from_slice(&out.stdout)?)
    };
    Ok((
        query(&["-4", "-json", "route", "show", "table", "all"])?,
        query(&["-4", "-json", "address"])?,
    ))
}

/// Returns the `ip` commands that assign `address` to `link` and bring it up.
fn addresses(record: &Record, address: Ipv4Addr, link: &str) -> String {
    let mut commands = format!("address add {address}/24 dev {link}\n");
    if record.has_ipv6 {
        commands += &format!("address add {}/64 dev {link} nodad\n", ipv6(address));
    }
    commands + &format!("link set {link} up\n")
}

/// Creates the bridges, with this machine's addresses on them, and the firewall rules.
pub fn create_bridge(layout: &Layout, record: &Record) -> anyhow::Result<()> {
    for (index, subnet) in record.subnets().enumerate() {
        let (bridge, gateway) = (layout.segment(index), nth(subnet, GATEWAY));
        // The MAC address is fixed. Otherwise a bridge takes the address of one of its ports, and
        // changes its address when that port is removed.
        let create = format!(
            "link add {bridge} address {} type bridge\n",
            mac_address(gateway)
        );
        ip(
            &(create + &addresses(record, gateway, &bridge)),
            Command::new("ip"),
        )?;
    }
    for router in record.nodes().filter_map(|node| node.nat) {
        let bridge = private_bridge(layout, router);
        let create = format!("link add {bridge} type bridge\nlink set {bridge} up\n");
        ip(&create, Command::new("ip"))?;
    }
    nft(&rules(layout, record))
}

/// Returns the name of the bridge behind a NAT router. This machine has no address on it.
fn private_bridge(layout: &Layout, router: Ipv4Addr) -> String {
    format!("{}-n{}", layout.bridge(), nat::number(router))
}

/// Returns the lab's nftables rules. IPv4 traffic that leaves the lab is masqueraded; in an
/// isolated lab it is rejected, so that it fails at once. IPv6 never leaves the lab.
fn rules(layout: &Layout, record: &Record) -> String {
    // `bridges` is a wildcard that matches the names of all of the lab's links.
    let (table, bridges) = (layout.table(), format!("\"{}*\"", layout.bridge()));
    let refuse = format!(
        "chain forward {{ type filter hook forward priority filter; iifname {bridges} oifname != {bridges} reject; }}"
    );
    let subnets = Vec::from_iter(record.subnets().map(|subnet| subnet.to_string())).join(", ");
    let masquerade = format!(
        "chain postrouting {{ type nat hook postrouting priority srcnat; ip saddr {{ {subnets} }} oifname != {bridges} masquerade; }}"
    );
    let mut rules = format!(
        "table ip {table} {{\n{}\n}}\n",
        if record.masquerade {
            &masquerade
        } else {
            &refuse
        }
    );
    if record.has_nat() {
        // As on the internet, a packet for a private address is silently dropped.
        rules += &format!(
            "table ip {table} {{ chain private {{ type filter hook prerouting priority raw; iifname \"{}\" ip daddr {} drop; }}; }}\n",
            layout.bridge(),
            nat::PRIVATE
        );
    }
    if record.has_ipv6 {
        rules += &format!("table ip6 {table} {{\n{refuse}\n}}\n");
    }
    rules
}

/// Returns a host's links. Each is the name of the veth on this machine, the name of its bridge,
/// and the host's address on that bridge. A router has one link on each of its networks.
pub(crate) fn links_of(
    layout: &Layout,
    record: &Record,
    host: &Host,
) -> Vec<(String, String, Ipv4Addr)> {
    let veth = layout.veth(record.index(&host.name));
    match (host.role, host.nat) {
        // A NAT router has one link on the first segment, and one on its private bridge.
        (Role::Router, Some(router)) => {
            let inner = format!("{}-r{}", layout.bridge(), nat::number(router));
            let address = nth(nat::network(router), GATEWAY);
            vec![
                (veth, layout.segment(0), router),
                (inner, private_bridge(layout, router), address),
            ]
        }
        // A node behind NAT is only on its router's private bridge.
        (_, Some(router)) => vec![(veth, private_bridge(layout, router), host.address)],
        // The router between the segments has a link on each of them.
        (Role::Router, None) => {
            let link = |(index, subnet)| {
                let veth = format!("{}-r{index}", layout.bridge());
                (veth, layout.segment(index), nth(subnet, ROUTER))
            };
            record.subnets().enumerate().map(link).collect()
        }
        // Any other host is on the segment that contains its address.
        (_, None) => {
            let segment = record
                .subnets()
                .position(|subnet| subnet.contains(&host.address));
            vec![(veth, layout.segment(segment.unwrap_or(0)), host.address)]
        }
    }
}

/// Creates the [dead end](Layout::dead_end) unless it exists, and returns its name. It is a bridge
/// that is always down, and so drops all frames of its links.
pub(crate) fn dead_end(layout: &Layout) -> anyhow::Result<String> {
    let name = layout.dead_end();
    let created = ip(
        &format!("link add {name} type bridge\n"),
        Command::new("ip"),
    );
    // The command also fails if the bridge already exists, which is not an error here.
    if !Path::new("/sys/class/net").join(&name).exists() {
        created?;
    }
    Ok(name)
}

/// Connects a host to its bridges with veth pairs, or to the dead end while it is powered off.
/// Inside the host, the first link is `eth0`.
pub fn connect(layout: &Layout, record: &Record, host: &Host) -> anyhow::Result<()> {
    let namespace_file = layout.namespace_file(&host.name, "net");
    let enter = |program: &str| {
        let mut nsenter = Command::new("nsenter");
        nsenter
            .arg(format!("--net={}", namespace_file.display()))
            .arg(program);
        nsenter
    };
    for (name, value) in sysctls(record, host) {
        run_with_input(enter("tee").arg(format!("/proc/sys/net/{name}")), value)?;
    }
    // `inside` collects the `ip` commands that run in the host's namespace at the end.
    let mut inside = "link set lo up\n".to_owned();
    for (number, (veth, bridge, address)) in links_of(layout, record, host).into_iter().enumerate()
    {
        let bridge = if layout.off_marker(&host.name).exists() {
            dead_end(layout)?
        } else {
            bridge
        };
        // Neighbours cache the hardware address, so it must stay the same across a reboot.
        let (mac, link) = (mac_address(address), format!("eth{number}"));
        // The host's end of the pair is created directly in the host's namespace. If it were moved
        // there afterwards, an interruption could leave it on this machine.
        let pair = format!(
            "link add {veth} type veth peer name {link} address {mac} netns {}\n",
            namespace_file.display()
        );
        ip(
            &format!("{pair}link set {veth} master {bridge} up\n"),
            Command::new("ip"),
        )?;
        inside += &addresses(record, address, &link);
    }
    if host.role == Role::Router && host.nat.is_some() {
        run_with_input(enter("nft").args(["-f", "-"]), nat::RULES).context("configure NAT")?;
    }
    ip(&(inside + &routes(record, host)), enter("ip"))
}

/// Returns the values to write in the host's namespace, by their paths under `/proc/sys/net`.
fn sysctls(record: &Record, host: &Host) -> Vec<(&'static str, &'static str)> {
    let mut settings = Vec::new();
    if record.has_ipv6 {
        // Turn off duplicate address detection, so that link-local addresses are usable at once.
        settings.push(("ipv6/conf/default/accept_dad", "0"));
    }
    if host.role == Role::Router {
        settings.push(("ipv4/ip_forward", "1"));
        if record.has_ipv6 {
            settings.push(("ipv6/conf/all/forwarding", "1"));
        }
    }
    settings
}

/// Returns the `ip` commands that add a host's routes: to other segments through the router, and to
/// everything else through the gateway.
fn routes(record: &Record, host: &Host) -> String {
    // Find the subnet that has the host's gateway. For a node behind NAT, it is the private one.
    let own_subnet = match (host.role, host.nat) {
        // The router between the segments needs no routes.
        (Role::Router, None) => return String::new(),
        (Role::Node, Some(router)) => Some(nat::network(router)),
        _ => record
            .subnets()
            .find(|subnet| subnet.contains(&host.address)),
    };
    let Some(own_subnet) = own_subnet else {
        return String::new();
    };
    let gateway = nth(own_subnet, GATEWAY);
    let router = nth(own_subnet, ROUTER);
    let mut commands = format!("route add default via {gateway}\n");
    if record.has_ipv6 {
        commands += &format!("route add ::/0 via {}\n", ipv6(gateway));
    }
    if record.has_nat() {
        return commands;
    }
    for other in record.subnets().filter(|subnet| *subnet != own_subnet) {
        // The other segment is reached through the router. This machine's own address on that
        // segment is the exception: it is reached through the gateway, which is this machine.
        commands += &format!(
            "route add {other} via {router}\nroute add {} via {gateway}\n",
            nth(other, GATEWAY)
        );
        if record.has_ipv6 {
            commands += &format!(
                "route add {}/64 via {}\n",
                ipv6(other.network()),
                ipv6(router)
            );
        }
    }
    commands
}

/// Removes the host's links. Missing ones are not an error.
pub fn disconnect(layout: &Layout, record: &Record, host: &Host) {
    for (veth, ..) in links_of(layout, record, host) {
        let _ = ip(&format!("link delete {veth}\n"), Command::new("ip"));
    }
}

/// Removes the lab's bridges, veths and nftables tables. Missing ones are not an error.
pub fn remove(layout: &Layout) -> anyhow::Result<()> {
    let prefix = layout.bridge();
    let names: Vec<String> = std::fs::read_dir("/sys/class/net")?
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| {
            *name == prefix
                || name
                    .strip_prefix(&prefix)
                    .is_some_and(|rest| rest.starts_with('-'))
        })
        .collect();
    for name in names {
        // A veth may have disappeared with its peer's namespace since it was listed.
        let _ = ip(&format!("link delete {name}\n"), Command::new("ip"));
    }
    let table = layout.table();
    // Each table is declared first, so that deleting a missing table succeeds. The error for
    // IPv6 is ignored, because that command still fails on a kernel without IPv6.
    let _ = nft(&format!("table ip6 {table}\ndelete table ip6 {table}\n"));
    nft(&format!("table ip {table}\ndelete table ip {table}\n"))
}

pub(crate) fn mac_address(address: Ipv4Addr) -> String {
    let [a, b, c, d] = address.octets();
    format!("02:cb:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
}

pub(crate) fn ip(batch: &str, mut command: Command) -> anyhow::Result<()> {
    run_with_input(command.args(["-batch", "-"]), batch).context("configure the lab's links")
}

pub(crate) fn nft(rules: &str) -> anyhow::Result<()> {
    run_with_input(Command::new("nft").args(["-f", "-"]), rules)
        .context("configure the lab's packet rules")
}

pub(crate) fn run_with_input(command: &mut Command, input: &str) -> anyhow::Result<()> {
    let name = command.get_program().to_string_lossy().into_owned();
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("run {name} (Debian packages iproute2, nftables, util-linux)"))?;
    child
        .stdin
        .take()
        .context("standard input")?
        .write_all(input.as_bytes())?;
    let out = child.wait_with_output()?;
    anyhow::ensure!(
        out.status.success(),
        "{name} refused:\n{input}{}",
        String::from_utf8_lossy(&out.stderr)
    );
    Ok(())
}
