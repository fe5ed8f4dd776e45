//! What controllers are told about the cluster when they start. Defaults are upstream's.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use crate::autoscaling::BusyPods;
use crate::certificates::Issuer;
use crate::engine::metrics::Metrics;
use crate::identity::account_token::Signer;
use crate::network::kubernetes::ApiService;
use caravel_api::Selector;
use caravel_exporter::QueueMetrics;
use caravel_net::{Cidrs, Pool, Port};
use ipnet::{IpNet, Ipv4Net};

#[derive(Clone, Debug)]
pub struct Settings {
    /// PEM of the cluster CA, published as `kube-root-ca.crt` in each namespace.
    pub root_ca: String,
    /// Signs service accounts' tokens; without it Secrets for them stay empty.
    pub signer: Option<Signer>,
    /// The signer's key, if it was ever rotated. Tokens of other keys are then replaced.
    pub token_key_id: Option<String>,
    /// Without it, CertificateSigningRequests are neither approved nor signed.
    pub issuer: Option<Arc<dyn Issuer>>,
    /// What nodes' pod CIDRs are cut from.
    pub cluster_cidr: Cidrs,
    /// Prefix length of one node's IPv4 pod CIDR. Its IPv6 one is a /64.
    pub node_mask: u8,
    /// A node whose Lease is older is not heard of any more (`--node-monitor-grace-period`).
    pub node_grace_seconds: i64,
    /// How often to look at a node that is heard of (`--node-monitor-period`).
    pub node_period_seconds: i64,
    /// Terminated pods above this number are deleted; 0 keeps all (`--terminated-pod-gc-threshold`).
    pub terminated_pod_threshold: usize,
    /// Events live this long (`--event-ttl`).
    pub event_ttl_seconds: i64,
    /// The API's own Service, and the servers behind it; not kept where none is named.
    pub api: Option<ApiService>,
    /// Whether the built-in Ingress controller has its class (no `--disable ingress`).
    pub ingress: bool,
    /// The nodes that serve it (`--ingress-node-selector`).
    pub ingress_nodes: Selector,
    /// Whether the servers have an ACME account (`--acme-directory`).
    pub acme: bool,
    /// `None` with `--disable load-balancer`.
    pub load_balancer: Option<LoadBalancer>,
    /// The group versions that are served and not stored: the metrics APIs.
    pub answered: Vec<(&'static str, &'static str)>,
    /// Where the length of queues is told.
    pub queues: QueueMetrics,
    pub metrics: Arc<Metrics>,
    /// The pods that scaling in spares. It affects only which pods are deleted, so it wakes no controller.
    pub busy_pods: Arc<BusyPods>,
}

/// What the built-in load balancer may give out.
#[derive(Clone, Debug)]
pub struct LoadBalancer {
    /// Without a pool of a Service's family, it gets the nodes' addresses.
    pub pools: Vec<Pool>,
    /// Never taken from a pool, like the addresses of nodes and servers.
    pub api_address: Option<IpAddr>,
    /// Never taken on the nodes' addresses, with what uses each.
    pub reserved_ports: Vec<(Port, &'static str)>,
    pub node_ports: RangeInclusive<u16>,
}

impl Settings {
    /// How far back it must be known when something was seen.
    pub(crate) fn sight(&self) -> Duration {
        let longest = self
            .node_grace_seconds
            .max(caravel_pod::fencing::MAX_SECONDS.into());
        Duration::from_secs(longest.unsigned_abs().saturating_add(10))
    }
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            root_ca: String::new(),
            signer: None,
            token_key_id: None,
            issuer: None,
            cluster_cidr: IpNet::V4(Ipv4Net::new_assert([10, 42, 0, 0].into(), 16)).into(),
            node_mask: 24,
            node_grace_seconds: 50,
            node_period_seconds: 5,
            terminated_pod_threshold: 12_500,
            event_ttl_seconds: 3600,
            api: None,
            ingress: false,
            ingress_nodes: Selector::everything(),
            acme: false,
            load_balancer: None,
            answered: Vec::new(),
            queues: QueueMetrics::default(),
            metrics: Arc::default(),
            busy_pods: Arc::default(),
        }
    }
}
