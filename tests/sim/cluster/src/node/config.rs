//! The configuration of a simulated node: the daemon's defaults, with all paths moved into the
//! node's temporary directory.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use caravel_agent::{
    CniConfig, Drain, EvictionPolicy, Manifests, NetworkMode, NodeConfig, OfflineMode, Residents,
    Retention, SystemReserved,
};
use caravel_client::Credential;
use caravel_network::services::DnsPorts;

/// Returns the configuration of node `id`, whose files are below `root`.
pub fn of(id: u64, root: &Path) -> anyhow::Result<NodeConfig> {
    let node_ip = IpAddr::from([192, 0, 2, id.try_into()?]);
    let cluster_dns = IpAddr::from([10, 43, 0, 10]);
    let serving = rcgen::generate_simple_self_signed([node_ip.to_string()])?;
    Ok(NodeConfig {
        name: format!("node-{id}"),
        node_ip,
        second_ip: None,
        external_ips: Vec::new(),
        client: caravel_client::Config {
            servers: Vec::new(),
            ca: String::new(),
            credential: Credential::Anonymous,
            namespace: None,
        },
        offline: OfflineMode::Disabled,
        labels: Default::default(),
        taints: Vec::new(),
        has_cloud_provider: false,
        provider_id: None,
        data_dir: root.join("data"),
        kubelet_dir: root.join("kubelet"),
        pod_logs: root.join("log/pods"),
        log_retention: Retention {
            max_bytes: 1 << 20,
            max_age: Duration::from_secs(3600),
        },
        run_dir: root.join("run"),
        image_dirs: Vec::new(),
        image_thresholds: Default::default(),
        registries: root.join("registries.yaml"),
        runtimes_dir: root.join("runtimes"),
        image_settings: Default::default(),
        embedded_registry: false,
        program: root.join("caravel"),
        cgroup_parent: "/simulated".into(),
        cluster_domain: "cluster.local".into(),
        cluster_cidr: caravel_server::ServerConfig::default().cluster.cluster_cidr,
        cluster_dns,
        api_for_pods: (cluster_dns, 6444).into(),
        // The *residents* are the node's helper processes, such as its DNS server.
        residents: Residents::new(DnsPorts {
            dns: 53,
            metrics: 9153,
        }),
        cni: CniConfig {
            mode: NetworkMode::Builtin,
            plugins: caravel_cni::Settings {
                conf_dir: root.join("cni"),
                bin_dirs: Vec::new(),
                netns_dir: root.join("run/netns"),
                timeout: Duration::from_secs(60),
            },
            services: true,
            network_policy: true,
            dns: true,
        },
        bridge: "simulated0".into(),
        mtu: 1500,
        vxlan_port: 8472,
        wireguard_port: 51820,
        tunnels: None,
        allow_blocked_pods: false,
        disable_peer_probes: false,
        resolv_conf: root.join("resolv.conf"),
        listen: (node_ip, 10250).into(),
        serving_cert: serving.cert.pem(),
        serving_key: String::new(),
        client_ca: String::new(),
        manifests: Manifests {
            directory: root.join("manifests"),
            url: None,
            decode: |_| unreachable!("the directory is empty"),
        },
        // With the default transition period, each episode of memory pressure would lengthen a run
        // by five minutes.
        eviction: EvictionPolicy {
            transition: Duration::from_secs(30),
            ..EvictionPolicy::default()
        },
        drain: Drain::new(Duration::from_secs(30)),
        daemon: Default::default(),
        max_pods: 110,
        pod_max_pids: None,
        sysctls: Default::default(),
        reserved: SystemReserved::new(&[]),
        lease_renew: Duration::from_secs(10),
        fencing: Default::default(),
        status_report: Duration::from_secs(300),
    })
}
