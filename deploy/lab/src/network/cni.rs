//! Sets up a lab (a test cluster of simulated hosts on one machine) whose pod network is a CNI
//! plugin. With `--cni bridge`, the lab does what a network add-on would: it writes the
//! configuration, adds routes to each node's pod ranges, and masquerades traffic that leaves the
//! cluster.
//!
//! `Layout` gives the paths of the lab's files, and `Record` lists its hosts.

use crate::layout::Layout;
use crate::network::links::run_with_input;
use crate::record::{Host, Record, ipv6};
use anyhow::Context as _;
use caravel_net::node::pod_ranges;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cni {
    /// The CNI project's reference plugins: bridge, host-local, portmap and bandwidth.
    Bridge,
    /// The nodes stay NotReady until the user installs a plugin.
    None,
}

/// Whether this line of a config.yaml replaces the built-in pod network by a plugin.
pub(crate) fn is_selected_by(line: &str) -> bool {
    let line = line.replace([' ', '"', '\''], "");
    ["pod-network:cni", "flannel-backend:none"].contains(&line.as_str())
}

/// The directories in which Debian and Fedora install the reference plugins.
const PLUGIN_DIRS: [&str; 2] = ["/usr/lib/cni", "/usr/libexec/cni"];
const CONFLIST: &str = r#"{
  "cniVersion": "1.0.0",
  "name": "lab",
  "plugins": [
    {"type": "bridge", "bridge": "cni0", "isDefaultGateway": true, "hairpinMode": true,
     "capabilities": {"ipRanges": true}, "ipam": {"type": "host-local"}},
    {"type": "portmap", "capabilities": {"portMappings": true}},
    {"type": "bandwidth", "capabilities": {"bandwidth": true}}
  ]
}
"#;

/// Fails if the reference plugins are not installed on this machine.
pub(crate) fn check() -> anyhow::Result<()> {
    anyhow::ensure!(
        PLUGIN_DIRS
            .iter()
            .any(|dir| Path::new(dir).join("bridge").exists()),
        "--cni bridge needs the reference plugins: install the package containernetworking-plugins"
    );
    Ok(())
}

pub(crate) fn configure(layout: &Layout, host: &Host) -> anyhow::Result<()> {
    let path = layout
        .host_file(&host.name, "/etc/cni/net.d/10-lab.conflist")
        .context("the host's CNI configuration")?;
    fs::write(&path, CONFLIST).with_context(|| format!("write {}", path.display()))
}

/// Adds the routes and the masquerading rules for pods. Every node must already have its pod
/// ranges. Both are saved as scripts in each host's directory, which `restore` then applies. For
/// the range 10.42.1.0/24 of the host at 10.200.5.102, the other hosts get:
///
/// ```text
/// cni.ip    route replace 10.42.1.0/24 via 10.200.5.102
/// cni.nft   ... ip daddr 10.42.1.0/24 return
///           ... ip saddr 10.42.1.0/24 fib daddr type != multicast masquerade
/// ```
pub(crate) fn connect(layout: &Layout, record: &Record, nodes: &[Node]) -> anyhow::Result<()> {
    // Each entry is a host and one of its pod ranges.
    let mut ranges = Vec::new();
    for host in record.workers() {
        let node = nodes
            .iter()
            .find(|node| node.metadata.name.as_ref() == Some(&host.name));
        let own = node
            .and_then(pod_ranges)
            .with_context(|| format!("{} has no pod range", host.name))?;
        ranges.extend(own.iter().map(|range| (host, range)));
    }
    let rules = masquerading_rules(&ranges);
    for host in record.workers() {
        fs::write(
            script_path(layout, host, "ip"),
            routes_to_others(host, &ranges),
        )?;
        fs::write(script_path(layout, host, "nft"), &rules)?;
        restore(layout, host)?;
    }
    Ok(())
}

/// The `nft` script that masquerades traffic from a pod range, unless it goes to a pod range. The
/// bridge plugin's own `ipMasq` would also masquerade traffic to pods on other nodes.
fn masquerading_rules(ranges: &[(&Host, IpNet)]) -> String {
    let mut rules = "add table inet lab-cni\nflush table inet lab-cni\nadd chain inet lab-cni out { type nat hook postrouting priority srcnat + 1; }\n".to_owned();
    for (field, verdict) in [
        ("daddr", "return"),
        ("saddr", "fib daddr type != multicast masquerade"),
    ] {
        for (_, range) in ranges {
            let family = if range.addr().is_ipv4() { "ip" } else { "ip6" };
            rules += &format!("add rule inet lab-cni out {family} {field} {range} {verdict}\n");
        }
    }
    rules
}

/// The `ip` script that gives `host` a route to each pod range of the other hosts.
fn routes_to_others(host: &Host, ranges: &[(&Host, IpNet)]) -> String {
    let mut routes = String::new();
    for (other, range) in ranges.iter().filter(|(other, _)| other.name != host.name) {
        let via: IpAddr = if range.addr().is_ipv4() {
            other.address.into()
        } else {
            ipv6(other.address).into()
        };
        routes += &format!("route replace {range} via {via}\n");
    }
    routes
}

fn script_path(layout: &Layout, host: &Host, program: &str) -> PathBuf {
    layout.host(&host.name).join(format!("cni.{program}"))
}

/// Applies the routes and rules that `connect` saved, if any. It is called again after a host
/// reboots.
pub(crate) fn restore(layout: &Layout, host: &Host) -> anyhow::Result<()> {
    for (program, option) in [("ip", "-batch"), ("nft", "-f")] {
        if let Ok(text) = fs::read_to_string(script_path(layout, host, program)) {
            let mut command = Command::new("nsenter");
            command.arg(format!(
                "--net={}",
                layout.namespace_file(&host.name, "net").display()
            ));
            run_with_input(command.args([program, option, "-"]), &text)
                .with_context(|| format!("connect the pods of {}", host.name))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_caravel_setting_and_the_k3s_setting_both_select_a_plugin() {
        for (line, expected) in [
            ("pod-network: cni", true),
            ("flannel-backend: 'none'", true),
            ("flannel-backend: vxlan", false),
        ] {
            assert_eq!(is_selected_by(line), expected, "{line}");
        }
    }
}
