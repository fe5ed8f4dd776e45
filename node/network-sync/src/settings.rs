//! The network's part of the node's configuration, and the paths that follow from it.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use caravel_net::Cidrs;
use caravel_network::{NetworkConfig, firewall};

pub(crate) const WIREGUARD_KEY_FILE: &str = "key";

/// Selects what connects pods to the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetworkMode {
    Builtin,
    /// The built-in network, followed by chained CNI plugins.
    Chained,
    /// CNI plugins alone.
    Cni,
}

#[derive(Clone, Debug)]
pub struct CniConfig {
    pub mode: NetworkMode,
    pub plugins: caravel_cni::Settings,
    /// Whether the node implements Services, or leaves them to a plugin.
    pub services: bool,
    /// Whether the node enforces NetworkPolicies, or leaves them to a plugin.
    pub network_policy: bool,
    /// Whether the node serves cluster DNS, or leaves it to an add-on.
    pub dns: bool,
}

/// The network's settings, which are copied from the node agent's `NodeConfig`.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The node's name.
    pub name: String,
    pub node_ip: IpAddr,
    /// The node's address in the other IP family, in a dual-stack cluster.
    pub second_ip: Option<IpAddr>,
    /// The address of the node's HTTPS server (the kubelet API).
    pub listen: SocketAddr,
    pub data_dir: PathBuf,
    pub run_dir: PathBuf,
    /// The path of the `caravel` executable.
    pub program: PathBuf,
    pub cluster_domain: String,
    pub cluster_cidr: Cidrs,
    pub cluster_dns: IpAddr,
    /// The address at which pods reach the node's API load balancer.
    pub api_for_pods: SocketAddr,
    pub cni: CniConfig,
    pub bridge: String,
    pub mtu: u32,
    pub vxlan_port: u16,
    pub wireguard_port: u16,
    /// `Some(true)` tunnels traffic to all other nodes through VXLAN, and `Some(false)` never does.
    /// With `None`, the node decides separately for each other node.
    pub tunnels: Option<bool>,
    /// Whether the node stays Ready if a host firewall blocks pod traffic.
    pub allow_blocked_pods: bool,
    pub disable_peer_probes: bool,
}

impl Settings {
    /// Whether a plugin replaces the built-in network.
    pub fn has_plugin_network(&self) -> bool {
        self.cni.mode == NetworkMode::Cni
    }

    /// The address of cluster DNS in pods' `resolv.conf`.
    pub fn nameserver(&self) -> IpAddr {
        if self.cni.services || !self.cni.dns {
            self.cluster_dns
        } else {
            // A plugin that implements Services would intercept the cluster IP, so pods reach the
            // node's DNS server at a second address.
            caravel_network::plugin::dns_alias(self.cluster_dns)
        }
    }

    pub fn node_ips(&self) -> impl Iterator<Item = IpAddr> + use<> {
        std::iter::once(self.node_ip).chain(self.second_ip)
    }

    /// The directory of the IPAM state, with a file for each pod that has an address.
    pub fn address_dir(&self) -> PathBuf {
        self.data_dir.join("network")
    }

    pub(crate) fn wireguard_dir(&self) -> PathBuf {
        self.data_dir.join("wireguard")
    }

    pub fn wireguard_key_file(&self) -> PathBuf {
        self.wireguard_dir().join(WIREGUARD_KEY_FILE)
    }

    /// The configuration file of the process `caravel wireguard`. That process runs while the file
    /// exists.
    pub fn wireguard_config_file(&self) -> PathBuf {
        self.run_dir.join("wireguard.json")
    }

    pub fn wireguard_status_file(&self) -> PathBuf {
        self.run_dir.join("wireguard.status")
    }

    /// The file that tells the Ingress proxy which node IPs are not routed through WireGuard, and
    /// which address to use instead. The file exists while WireGuard is on.
    pub fn bridge_addresses_file(&self) -> PathBuf {
        self.run_dir.join("bridge-addresses.json")
    }

    pub(crate) fn pod_network(&self, pod_cidr: Cidrs, mtu: u32) -> NetworkConfig {
        NetworkConfig {
            bridge: self.bridge.clone(),
            pod_cidr,
            cluster_cidr: self.cluster_cidr,
            mtu,
            state_dir: self.address_dir(),
            dns_ip: self.cluster_dns,
        }
    }

    pub(crate) fn firewall_needs(&self) -> firewall::Needs {
        firewall::Needs {
            pods: self.cluster_cidr,
            bridge: self.bridge.clone(),
            dns: self.cluster_dns,
            api_port: self.api_for_pods.port(),
        }
    }
}
