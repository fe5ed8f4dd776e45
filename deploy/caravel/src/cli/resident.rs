//! The flags of the processes that a node's daemon starts.

use clap::Args;
use std::path::PathBuf;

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
    /// Kubeconfig for the API server.
    #[arg(long)]
    pub kubeconfig: PathBuf,
}

#[derive(Args, Debug)]
pub struct IngressArgs {
    /// Name of this node.
    #[arg(long)]
    pub node: String,
    /// Address to listen on.
    #[arg(long, default_value = "0.0.0.0")]
    pub listen: std::net::IpAddr,
    /// Kubeconfig for the API server.
    #[arg(long)]
    pub kubeconfig: PathBuf,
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
}
