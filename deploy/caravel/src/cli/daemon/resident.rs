//! The flags of the resident processes, which the node daemon starts and which outlive it: the DNS
//! server, the Ingress proxy, the API server load balancer and WireGuard.

use super::image_flags::ByteCount;
use caravel_net::node::{DNS_METRICS_PORT, DNS_PORT};
use caravel_network::services::DnsPorts;
use clap::Args;
use std::path::PathBuf;

#[derive(Args, Debug, Clone)]
pub struct DnsPortArgs {
    /// Port on which the node's DNS server listens, on the cluster DNS address. Pods still use port 53.
    #[arg(long, env = "CARAVEL_DNS_PORT", default_value_t = 6453, value_parser = clap::value_parser!(u16).range(1..))]
    pub dns_port: u16,
    /// Port of the DNS server's metrics, on the cluster DNS address. Scrapers still use port 9153.
    #[arg(long, env = "CARAVEL_DNS_METRICS_PORT", default_value_t = 6454, value_parser = clap::value_parser!(u16).range(1..))]
    pub dns_metrics_port: u16,
}

impl DnsPortArgs {
    /// Returns the DNS server's two ports. They must differ from each other and from
    /// `balancer_port`, because all three are on the cluster DNS address, where two processes could
    /// bind the same port without an error. Neither may equal the standard port of the other:
    /// `DNS_PORT` (53) or `DNS_METRICS_PORT` (9153).
    pub fn ports(&self, balancer_port: u16) -> anyhow::Result<DnsPorts> {
        let (dns, metrics) = (self.dns_port, self.dns_metrics_port);
        anyhow::ensure!(
            ![metrics, balancer_port, DNS_METRICS_PORT].contains(&dns),
            "--dns-port {dns} must differ from dns-metrics-port, balancer-port and {DNS_METRICS_PORT}"
        );
        anyhow::ensure!(
            ![balancer_port, DNS_PORT].contains(&metrics),
            "--dns-metrics-port {metrics} must differ from balancer-port and {DNS_PORT}"
        );
        Ok(DnsPorts { dns, metrics })
    }
}

#[derive(Args, Debug, Clone)]
pub struct MemoryLimitArgs {
    /// Memory limit of the node's DNS server.
    #[arg(
        long,
        env = "CARAVEL_DNS_MEMORY_LIMIT",
        value_name = "SIZE",
        default_value = "512Mi", value_parser = memory_limit)]
    pub dns_memory_limit: u64,
    /// Memory limit of the node's Ingress proxy.
    #[arg(
        long,
        env = "CARAVEL_INGRESS_MEMORY_LIMIT",
        value_name = "SIZE",
        default_value = "1Gi", value_parser = memory_limit)]
    pub ingress_memory_limit: u64,
}

fn memory_limit(text: &str) -> Result<u64, &'static str> {
    let bytes = text.parse::<ByteCount>().map_or(0, |count| count.0);
    if bytes < 64 * 1024 * 1024 {
        return Err("expected a size of at least 64Mi, such as 2Gi");
    }
    Ok(bytes)
}

#[derive(Args, Debug)]
pub struct ConfinementArgs {
    /// Cgroup to enter before dropping privileges. Without one, the process keeps those that it was started with.
    #[arg(long)]
    pub cgroup: Option<String>,
    /// Memory limit of that cgroup, in bytes.
    #[arg(long, requires = "cgroup")]
    pub memory_limit: Option<i64>,
}

#[derive(Args, Debug)]
pub struct DnsArgs {
    /// Addresses to listen on, UDP and TCP, as ADDRESS:PORT.
    #[arg(long, required = true, value_delimiter = ',')]
    pub listen: Vec<std::net::SocketAddr>,
    /// DNS domain of the cluster.
    #[arg(long, default_value = "cluster.local")]
    pub domain: String,
    /// Upstream nameservers for external names, as ADDRESS:PORT.
    #[arg(long, value_delimiter = ',')]
    pub upstream: Vec<std::net::SocketAddr>,
    /// File that names the upstream nameservers. It is read again when it changes.
    #[arg(long, conflicts_with = "upstream")]
    pub resolv_conf: Option<PathBuf>,
    /// Address of the metrics endpoint, as ADDRESS:PORT.
    #[arg(long)]
    pub metrics: Option<std::net::SocketAddr>,
    /// Kubeconfig for the API server.
    #[arg(long)]
    pub kubeconfig: PathBuf,
    #[command(flatten)]
    pub confinement: ConfinementArgs,
}

#[derive(Args, Debug)]
pub struct IngressArgs {
    /// Name of this node.
    #[arg(long)]
    pub node: String,
    /// Address to listen on.
    #[arg(long, default_value = "0.0.0.0")]
    pub listen: std::net::IpAddr,
    /// DNS domain of the cluster, by which an `auth-url` names a Service.
    #[arg(long, default_value = "cluster.local")]
    pub cluster_domain: String,
    /// Ranges of pod addresses, which an `auth-url` may not name.
    #[arg(long, default_value = "10.42.0.0/16")]
    pub cluster_cidr: caravel_net::Cidrs,
    /// Kubeconfig for the API server.
    #[arg(long)]
    pub kubeconfig: PathBuf,
    #[command(flatten)]
    pub confinement: ConfinementArgs,
}

#[derive(Args, Debug)]
pub struct WireGuardArgs {
    /// A file in the directory that has the configuration and the key. It is not read.
    #[arg(long)]
    pub kubeconfig: PathBuf,
    #[command(flatten)]
    pub confinement: ConfinementArgs,
}

#[derive(Args, Debug)]
pub struct BalancerArgs {
    /// Addresses to listen on, as ADDRESS:PORT.
    #[arg(long, required = true, value_delimiter = ',')]
    pub listen: Vec<std::net::SocketAddr>,
    /// File with a JSON list of server URLs. It is reloaded when it changes.
    #[arg(long)]
    pub servers: PathBuf,
    /// Kubeconfig that contains the cluster's CA certificate.
    #[arg(long)]
    pub kubeconfig: PathBuf,
    #[command(flatten)]
    pub confinement: ConfinementArgs,
}
