//! Checks for conflicts with other programs on this machine: ports in use, a firewall that drops
//! pod traffic, and overlapping networks. It also checks the CNI configuration.
//!
//! Only a running node can tell for certain whether these are problems, so a failed check does not
//! stop an installation.

use crate::cli::daemon::cni::CniArgs;
use crate::cli::{Command, NodeSettings};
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

/// Runs the network checks for a machine that will run `daemon`. Returns nothing if the daemon
/// runs no node, or if `daemon` is `None`. Another check reports an invalid configuration file.
pub async fn outcomes(daemon: Option<Command>) -> Vec<Outcome> {
    let (node, server) = match &daemon {
        Some(Command::Node(args)) => (&args.settings, None),
        Some(Command::Up(args)) => (&args.node, Some(&args.server)),
        _ => return Vec::new(),
    };
    // The cluster settings in this machine's own configuration, if it is a server.
    let configured = server.and_then(|server| server.cluster.own_settings());
    let configured = configured.unwrap_or_default();
    // A node that has joined a cluster has stored that cluster's settings in its identity.
    let identity = joining::stored(&joining::directory(&node.node_data_dir));
    let identity = identity.ok().flatten();
    let inherited = identity.as_ref().map_or("", |identity| &identity.network);
    let network = node.cni.network.resolve(inherited).unwrap_or_default();
    let joined = identity.as_ref().and_then(joined_ranges);
    let [pods, services] = joined.unwrap_or([configured.cluster_cidr, configured.service_cidr]);
    // The traffic that the firewall must allow. The DNS server has the tenth Service address.
    let needs = Needs {
        pods,
        bridge: node.bridge.clone(),
        dns: nth(services.primary(), 10),
        api_port: node.balancer_port,
    };
    // The pod ranges are skipped with a CNI plugin, because its routes cannot be distinguished from
    // the host's.
    let pod_ranges = pods
        .iter()
        .filter(|_| network.pod_network != PodNetwork::Cni);
    let ranges: Vec<IpNet> = pod_ranges.chain(services.iter()).collect();
    let mut all = vec![
        ports(node, &needs),
        firewall(&needs),
        overlaps(&ranges, &node.bridge).await,
    ];
    all.extend(cni(&node.cni, &network));
    all
}

/// Checks the CNI configuration and its plugins. Returns `None` if the node calls no plugins.
fn cni(args: &CniArgs, settings: &ClusterSettings) -> Option<Outcome> {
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
    let network = match settings.pod_network {
        PodNetwork::Cni => caravel_cni::config::first(directory),
        // The built-in network's CNI file exists only once the node has started.
        PodNetwork::Chained if directory.join(caravel_cni::builtin::FILE).exists() => {
            caravel_cni::config::chained(directory)
        }
        PodNetwork::Chained | PodNetwork::Builtin => return None,
    };
    match network {
        Err(error) => outcome(
            error.to_string(),
            Some("install a network plugin, or correct its file; the node is NotReady until then"),
        ),
        Ok(network) => match caravel_cni::find_plugins(&network, &args.cni_bin_dir) {
            Ok(()) => outcome(
                format!("the network {} and its plugins", network.name),
                None,
            ),
            Err(error) => outcome(
                error.to_string(),
                Some("install that plugin, or set cni-bin-dir"),
            ),
        },
    }
}

/// The ranges of pods and of Services in the cluster that this node has joined.
fn joined_ranges(identity: &Identity) -> Option<[Cidrs; 2]> {
    Some([
        identity.cluster_cidr.parse().ok()?,
        identity.service_cidr.parse().ok()?,
    ])
}

fn ports(node: &NodeSettings, needs: &Needs) -> Outcome {
    let open = listeners::read(&BTreeSet::new()).ports(&[needs.dns, Ipv4Addr::LOCALHOST.into()]);
    let is_running = |command: &str| {
        Process::load(&Path::new("/run/caravel").join(format!("{command}.pid"))).is_some()
    };
    // Each row has a port, its setting, and the Caravel process that may be listening on it. The
    // kubelet port belongs to the node daemon, which has no PID file. The API load balancer's PID
    // file is used instead, because the load balancer is the first process that the daemon starts.
    let wanted = [
        (Port::udp(node.dns.dns_port), "dns-port", "dns"),
        (Port::tcp(node.dns.dns_port), "dns-port", "dns"),
        (
            Port::tcp(node.dns.dns_metrics_port),
            "dns-metrics-port",
            "dns",
        ),
        (Port::tcp(node.balancer_port), "balancer-port", "balancer"),
        (Port::tcp(node.kubelet_port), "kubelet-port", "balancer"),
    ];
    let taken = wanted
        .iter()
        .filter(|(port, _, owner)| open.contains(port) && !is_running(owner));
    let (ports, mut keys): (Vec<String>, Vec<&str>) =
        taken.map(|(port, key, _)| (port.to_string(), *key)).unzip();
    keys.dedup();
    let remedy = format!(
        "stop that program (`ss -lptun` names it), or set {}",
        keys.join(" and ")
    );
    Outcome {
        name: PORTS,
        found: if ports.is_empty() {
            "no other program has one".to_owned()
        } else {
            format!("another program has {}", ports.join(", "))
        },
        remedy: (!ports.is_empty()).then_some(remedy),
    }
}

fn firewall(needs: &Needs) -> Outcome {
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

async fn overlaps(ranges: &[IpNet], bridge: &str) -> Outcome {
    let find = async {
        let links = Links::open()?;
        Ok::<_, LinkError>(
            links
                .overlaps(ranges, &links.interfaces().await?, bridge)
                .await?
                .into_iter()
                .next(),
        )
    };
    let (found, remedy) = match find.await {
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
