//! Checks for conflicts with other programs on this machine: ports in use, a firewall that drops
//! pod traffic, and overlapping networks. It also checks the CNI configuration.
//!
//! Only a running node can tell for certain whether these are problems, so a failed check does not
//! stop an installation.

use crate::cli::daemon::cni::CniArgs;
use crate::cli::{Command, NodeSettings};
use crate::commands::machine::processes::daemons;
use caravel_bootstrap::joining::{self, Identity};
use caravel_lab::process::Process;
use caravel_net::{Cidrs, Port, nth};
use caravel_network::firewall::{self, Needs};
use caravel_network::links::{LinkError, Links, Overlap};
use caravel_network::listeners;
use caravel_server::settings::{ClusterSettings, PodNetwork};
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::Path;

pub const NAMES: [&str; 4] = [PORTS, FIREWALL, RANGES, CNI];
const CNI: &str = "CNI";
const PORTS: &str = "ports";
const FIREWALL: &str = "firewall";
const RANGES: &str = "address ranges";

pub struct Outcome {
    pub name: &'static str,
    /// The check's result, as text for the user.
    pub found: String,
    /// How to fix the problem, or `None` if the check passed.
    pub remedy: Option<String>,
}

/// Runs the network checks for a machine that will run `daemon`. Returns nothing if there is no
/// daemon, or if it runs no node.
pub async fn outcomes(daemon: Option<Command>) -> Vec<Outcome> {
    let (node, server) = match &daemon {
        Some(Command::Node(args)) => (&args.settings, None),
        Some(Command::Up(args)) => (&args.node, Some(&args.server)),
        _ => return Vec::new(),
    };
    // A server has cluster settings in its own configuration.
    let configured_on_server = server
        .and_then(|server| server.cluster.own_settings())
        .unwrap_or_default();
    // A node that has joined a cluster has stored that cluster's settings in its identity. Its
    // ranges take precedence over the configured ones.
    let identity = joining::stored(&joining::directory(&node.node_data_dir));
    let identity = identity.ok().flatten();
    let [pods, services] = match identity.as_ref().and_then(joined_ranges) {
        Some(ranges) => ranges,
        None => [
            configured_on_server.cluster_cidr,
            configured_on_server.service_cidr,
        ],
    };
    // The node's own network settings are completed with those of the cluster.
    let inherited_from_cluster = identity.as_ref().map_or("", |identity| &identity.network);
    let effective_settings = node
        .cni
        .network
        .resolve(inherited_from_cluster)
        .unwrap_or_default();
    // The traffic that the firewall must allow. The DNS server has the tenth Service address.
    let needs = Needs {
        pods,
        bridge: node.bridge.clone(),
        dns: nth(services.primary(), 10),
        api_port: node.balancer_port,
    };
    let mut ranges: Vec<IpNet> = Vec::new();
    // A CNI plugin adds its own routes to the pod ranges. These look like any other route of the
    // host, and would be reported as overlaps. So with a plugin, the pod ranges are not checked.
    if effective_settings.pod_network != PodNetwork::Cni {
        ranges.extend(pods.iter());
    }
    ranges.extend(services.iter());
    let mut all = vec![
        check_ports(node, &needs),
        check_firewall(&needs),
        check_overlaps(&ranges, &node.bridge).await,
    ];
    if let Some(outcome) = check_cni(&node.cni, &effective_settings) {
        all.push(outcome);
    }
    all
}

/// Checks the CNI configuration and its plugins. Returns `None` if the node calls no plugins.
fn check_cni(args: &CniArgs, settings: &ClusterSettings) -> Option<Outcome> {
    let directory = &args.cni_conf_dir;
    let outcome = |found: String, remedy: Option<&str>| {
        Some(Outcome {
            name: CNI,
            found,
            remedy: remedy.map(str::to_owned),
        })
    };
    if let Err(error) = args.config(settings) {
        return outcome(error.to_string(), Some("correct the node's configuration"));
    }
    let loaded = match settings.pod_network {
        PodNetwork::Cni => caravel_cni::config::first(directory),
        // The built-in network's CNI file exists only once the node has started.
        PodNetwork::Chained if directory.join(caravel_cni::builtin::FILE).exists() => {
            caravel_cni::config::chained(directory)
        }
        PodNetwork::Chained | PodNetwork::Builtin => return None,
    };
    let cni_network = match loaded {
        Ok(cni_network) => cni_network,
        Err(error) => {
            let remedy =
                "install a network plugin, or correct its file; the node is NotReady until then";
            return outcome(error.to_string(), Some(remedy));
        }
    };
    match caravel_cni::find_plugins(&cni_network, &args.cni_bin_dir) {
        Ok(()) => outcome(
            format!("the network {} and its plugins", cni_network.name),
            None,
        ),
        Err(error) => outcome(
            error.to_string(),
            Some("install that plugin, or set cni-bin-dir"),
        ),
    }
}

/// The ranges of pods and of Services in the cluster that this node has joined.
fn joined_ranges(identity: &Identity) -> Option<[Cidrs; 2]> {
    Some([
        identity.cluster_cidr.parse().ok()?,
        identity.service_cidr.parse().ok()?,
    ])
}

fn check_ports(node: &NodeSettings, needs: &Needs) -> Outcome {
    let ignored_sockets = BTreeSet::new();
    let open_ports =
        listeners::read(&ignored_sockets).ports(&[needs.dns, Ipv4Addr::LOCALHOST.into()]);
    let is_running = |command: &str| {
        Process::load(&Path::new("/run/caravel").join(format!("{command}.pid"))).is_some()
    };
    let (has_dns, has_balancer) = (is_running("dns"), is_running("balancer"));
    // The node daemon has no PID file, and only root can find it. For other users, the API load
    // balancer stands in for it, although the balancer outlives a daemon that has failed.
    let has_node = if nix::unistd::geteuid().is_root() {
        !daemons(&["node", "up"]).is_empty()
    } else {
        has_balancer
    };
    // Each row has a port, its setting, and whether the Caravel process that listens on it runs.
    let wanted = [
        (Port::udp(node.dns.dns_port), "dns-port", has_dns),
        (Port::tcp(node.dns.dns_port), "dns-port", has_dns),
        (
            Port::tcp(node.dns.dns_metrics_port),
            "dns-metrics-port",
            has_dns,
        ),
        (Port::tcp(node.balancer_port), "balancer-port", has_balancer),
        (Port::tcp(node.kubelet_port), "kubelet-port", has_node),
    ];
    let mut taken_ports: Vec<String> = Vec::new();
    let mut settings_to_change: Vec<&str> = Vec::new();
    for (port, setting, is_ours) in wanted {
        if open_ports.contains(&port) && !is_ours {
            taken_ports.push(port.to_string());
            settings_to_change.push(setting);
        }
    }
    if taken_ports.is_empty() {
        return Outcome {
            name: PORTS,
            found: "no other program has one".to_owned(),
            remedy: None,
        };
    }
    settings_to_change.dedup();
    Outcome {
        name: PORTS,
        found: format!("another program has {}", taken_ports.join(", ")),
        remedy: Some(format!(
            "stop that program (`ss -lptun` names it), or set {}",
            settings_to_change.join(" and ")
        )),
    }
}

fn check_firewall(needs: &Needs) -> Outcome {
    // The commands that would open the firewall, if it probably blocks pods.
    let remedy = firewall::suspects(needs);
    let found = match remedy {
        Some(_) => format!(
            "drops by default, and has no rule for the pods' range {}",
            needs.pods
        ),
        None => "does not drop pods by default; a running node also tests your rules".to_owned(),
    };
    Outcome {
        name: FIREWALL,
        found,
        remedy,
    }
}

async fn first_overlap(ranges: &[IpNet], bridge: &str) -> Result<Option<Overlap>, LinkError> {
    let links = Links::open()?;
    let interfaces = links.interfaces().await?;
    let overlaps = links.overlaps(ranges, &interfaces, bridge).await?;
    Ok(overlaps.into_iter().next())
}

async fn check_overlaps(ranges: &[IpNet], bridge: &str) -> Outcome {
    let (found, remedy) = match first_overlap(ranges, bridge).await {
        Ok(None) => (
            Vec::from_iter(ranges.iter().map(IpNet::to_string)).join(", ") + " are free",
            None,
        ),
        Ok(Some(overlap)) => (overlap.to_string(), Some(Overlap::REMEDY)),
        Err(error) => (
            error.to_string(),
            Some("compare `ip route` with the cluster's ranges"),
        ),
    };
    Outcome {
        name: RANGES,
        found,
        remedy: remedy.map(str::to_owned),
    }
}
