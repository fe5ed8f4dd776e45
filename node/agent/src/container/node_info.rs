//! The facts about the node that containers see: its name, addresses, resources and resolver.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use caravel_node_state::machine::{Machine, MachineInfo};
use caravel_volumes::Facts;

use super::hosts::{DnsEnvironment, is_stub};
use crate::config::NodeConfig;

#[derive(Clone)]
pub(crate) struct NodeInfo {
    config: Arc<NodeConfig>,
    /// Reads the machine's capacity and system files.
    machine: Arc<dyn MachineInfo>,
    /// The machine's capacity when the daemon started.
    capacity_at_start: Arc<Machine>,
}

/// The contents of the host's files for name resolution.
pub(crate) struct HostFiles {
    resolv: String,
    hostname: String,
    hosts: String,
}

impl NodeInfo {
    pub fn new(config: &NodeConfig, machine: Arc<dyn MachineInfo>) -> Self {
        Self {
            config: Arc::new(config.clone()),
            capacity_at_start: Arc::new(machine.read(&config.kubelet_dir)),
            machine,
        }
    }

    pub fn machine(&self) -> &dyn MachineInfo {
        &*self.machine
    }

    pub fn capacity(&self) -> &Machine {
        &self.capacity_at_start
    }

    /// Returns the values of the downward API for a pod with these addresses.
    pub fn facts(&self, ips: &[IpAddr]) -> Facts {
        let capacity = caravel_host::blocking(|| self.machine.read(&self.config.kubelet_dir));
        let allocatable = self
            .config
            .reserved
            .allocatable(&capacity, &self.config.eviction);
        Facts {
            node: self.config.name.clone(),
            host_ips: self.config.node_ips().map(|ip| ip.to_string()).collect(),
            pod_ips: ips.iter().map(|ip| ip.to_string()).collect(),
            allocatable_cpu_milli: allocatable.cpu_milli,
            allocatable_memory: allocatable.memory,
            allocatable_storage: allocatable.storage,
        }
    }

    /// Reads the host's files on every call, because administrators change them.
    pub fn host_files(&self) -> HostFiles {
        let read = |path: &str| self.machine.system_file(Path::new(path));
        let mut resolv = self
            .machine
            .system_file(&self.config.resolv_conf)
            .unwrap_or_default();
        // A pod cannot reach systemd-resolved's stub resolver, so use the servers behind the stub.
        if is_stub(&resolv)
            && let Some(real) = read("/run/systemd/resolve/resolv.conf")
        {
            resolv = real;
        }
        HostFiles {
            resolv,
            hostname: read("/proc/sys/kernel/hostname").unwrap_or_default(),
            hosts: read("/etc/hosts").unwrap_or_default(),
        }
    }

    pub fn dns<'a>(&'a self, files: &'a HostFiles) -> DnsEnvironment<'a> {
        DnsEnvironment {
            cluster_domain: &self.config.cluster_domain,
            cluster_dns: self.config.network().nameserver(),
            host_resolv: &files.resolv,
            host_hosts: &files.hosts,
            host_name: files.hostname.trim(),
        }
    }
}
