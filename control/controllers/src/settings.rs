//! The cluster's configuration, which controllers receive when they start. The defaults are upstream's.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use crate::autoscaling::BusyPods;
use crate::engine::metrics::Metrics;
use crate::identity::account_token::Signer;
use crate::identity::certificates::Issuer;
use crate::network::discovery::kubernetes::ApiService;
use caravel_api::Selector;
use caravel_exporter::QueueMetrics;
use caravel_net::{Cidrs, Pool, Port};
use ipnet::{IpNet, Ipv4Net};

#[derive(Clone, Debug)]
pub struct Settings {
    /// PEM of the cluster CA, published as `kube-root-ca.crt` in each namespace.
    pub root_ca: String,
    /// Signs service account tokens. Without a signer, token Secrets stay empty.
    pub signer: Option<Signer>,
    /// The ID of the signer's key, if the key was ever rotated. Tokens that other keys signed are then replaced.
    pub token_key_id: Option<String>,
    /// The CA and authorizer. Without them, CertificateSigningRequests are neither approved nor
    /// signed.
    pub issuer: Option<Arc<dyn Issuer>>,
    /// The ranges from which the nodes' pod CIDRs are allocated.
    pub cluster_cidr: Cidrs,
    /// The Service ranges. This field and the next two are published for kubelets that join with
    /// kubeadm.
    pub service_cidr: Cidrs,
    pub cluster_domain: String,
    pub api_address: Option<IpAddr>,
    /// Prefix length of one node's IPv4 pod CIDR. A node's IPv6 pod CIDR is always a /64.
    pub node_mask: u8,
    /// A node that has not renewed its Lease for this long is unreachable (`--node-monitor-grace-period`).
    pub node_grace_seconds: i64,
    /// How often a reachable node is checked (`--node-monitor-period`).
    pub node_period_seconds: i64,
    /// Terminated pods above this number are deleted; 0 keeps all (`--terminated-pod-gc-threshold`).
    pub terminated_pod_threshold: usize,
    /// How long Events are kept (`--event-ttl`).
    pub event_ttl_seconds: i64,
    /// The `kubernetes` Service and the servers behind it. If this field is `None`, that Service is
    /// not maintained.
    pub api: Option<ApiService>,
    /// Whether the built-in Ingress controller is enabled (`--disable ingress` turns it off).
    pub ingress: bool,
    /// The nodes that serve Ingresses (`--ingress-node-selector`).
    pub ingress_nodes: Selector,
    /// Whether the servers have an ACME account (`--acme-directory`).
    pub acme: bool,
    /// The built-in load balancer's settings. They are `None` with `--disable load-balancer`.
    pub load_balancer: Option<LoadBalancer>,
    /// Whether the built-in local-path provisioner is enabled (`--disable local-storage` turns it
    /// off).
    pub local_storage: bool,
    /// The group versions that the API server serves without storing objects: the metrics APIs.
    pub metrics_apis: Vec<(&'static str, &'static str)>,
    /// The metrics of the work queues.
    pub queues: QueueMetrics,
    pub metrics: Arc<Metrics>,
    /// The pods that the autoscaler knows to be busy, which a scale-down deletes last. This set
    /// affects only which pods are deleted, and not how many, so a change to it needs no reconcile.
    pub busy_pods: Arc<BusyPods>,
}

/// The addresses and ports that the built-in load balancer may allocate.
#[derive(Clone, Debug)]
pub struct LoadBalancer {
    /// The address pools. A Service gets the nodes' addresses if no pool has its IP family.
    pub pools: Vec<Pool>,
    /// The API's address. Like the addresses of nodes and servers, this address is never allocated
    /// from a pool.
    pub api_address: Option<IpAddr>,
    /// The ports that no Service gets on the nodes' addresses, each with a description of what uses it.
    pub reserved_ports: Vec<(Port, &'static str)>,
    pub node_ports: RangeInclusive<u16>,
}

impl Settings {
    pub const TERMINATED_POD_THRESHOLD: usize = 12_500;

    /// The longest timeout that can apply to a node, plus a margin. To measure the age of a node's
    /// last heartbeat, the leader must remember for this long when it first saw each revision.
    pub(crate) fn observation_window(&self) -> Duration {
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
            service_cidr: IpNet::V4(Ipv4Net::new_assert([10, 43, 0, 0].into(), 16)).into(),
            cluster_domain: "cluster.local".to_owned(),
            api_address: None,
            node_mask: 24,
            node_grace_seconds: 50,
            node_period_seconds: 5,
            terminated_pod_threshold: Self::TERMINATED_POD_THRESHOLD,
            event_ttl_seconds: 3600,
            api: None,
            ingress: false,
            ingress_nodes: Selector::everything(),
            acme: false,
            load_balancer: None,
            local_storage: true,
            metrics_apis: Vec::new(),
            queues: QueueMetrics::default(),
            metrics: Arc::default(),
            busy_pods: Arc::default(),
        }
    }
}
