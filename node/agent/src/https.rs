//! Configures the node's HTTPS server, including the settings that `/configz` and `/flagz` show.
//!
//! Those settings never include a credential. They include no URL either, because a URL could
//! contain a password.

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::Quantity;
use caravel_client::Credential;
use caravel_exporter::MetricsError;
use caravel_node_server::{Certificates, Introspection, NodePaths, Server, Settings, Sources};
use caravel_supervisor::Component;
use serde_json::{Value, json};

use crate::config::eviction::{Amount, Signal};
use crate::config::{NodeConfig, rotation};

/// Creates the server. The tasks that it needs are started separately: [`listener`],
/// [`Server::volume_purge`], [`Server::scraper`] and [`Server::load_watcher`].
pub(crate) fn server(config: &NodeConfig, sources: Sources) -> Result<Server, MetricsError> {
    let settings = Settings {
        node: config.name.clone(),
        paths: NodePaths {
            kubelet: config.kubelet_dir.clone(),
            volumes: config.data_dir.join("volumes"),
            data: config.data_dir.clone(),
            run: config.run_dir.clone(),
            cgroup_parent: config.cgroup_parent.clone(),
            disk_reserve: disk_reserve(&config.eviction.hard),
        },
        introspection: Introspection {
            started: caravel_host::clock::machine_now(),
            configuration: configuration(config),
            flags: flags(config),
            wireguard_config: config.network().wireguard_config_file(),
            wireguard_status: config.network().wireguard_status_file(),
        },
        client_certificate_expiry: match &config.client.credential {
            Credential::Certificate { cert, .. } => rotation::expiry(cert),
            _ => None,
        },
        serving_certificate_expiry: rotation::expiry(&config.serving_cert),
    };
    Server::new(settings, sources)
}

/// Returns a function that computes how many bytes must stay free on a disk of a given capacity.
/// This reserve is the larger of the hard eviction thresholds for `nodefs` and `imagefs`.
fn disk_reserve(hard: &BTreeMap<Signal, Amount>) -> Arc<dyn Fn(u64) -> u64 + Send + Sync> {
    let thresholds = [Signal::NodeFs, Signal::ImageFs].map(|signal| hard.get(&signal).copied());
    Arc::new(move |capacity: u64| {
        let amounts = thresholds.iter().flatten();
        let bytes = amounts.map(|amount| amount.of(capacity.cast_signed()));
        bytes.max().unwrap_or(0).unsigned_abs()
    })
}

pub(crate) fn listener(config: &NodeConfig, server: &Server) -> Component {
    let certificates = Certificates {
        cert: config.serving_cert.clone(),
        key: config.serving_key.clone(),
        client_ca: config.client_ca.clone(),
    };
    server.listener(config.listen, certificates)
}

/// Formats eviction thresholds as the kubelet's configuration shows them, by signal name.
fn thresholds<'a>(
    all: impl IntoIterator<Item = (&'a Signal, &'a Amount)>,
) -> BTreeMap<&'static str, String> {
    let format_amount = |amount: &Amount| match amount {
        Amount::Absolute(amount) => Quantity::from_bytes(*amount).canonical(),
        Amount::Percent(percent, _) => format!("{percent}%"),
    };
    all.into_iter()
        .map(|(signal, amount)| (signal.name(), format_amount(amount)))
        .collect()
}

/// The content of `/configz`: the fields of `KubeletConfiguration` that apply to a Caravel node.
fn configuration(config: &NodeConfig) -> Value {
    let duration = |time: std::time::Duration| format!("{}s", time.as_secs());
    let eviction = &config.eviction;
    let soft = eviction.soft.iter();
    let grace = soft
        .clone()
        .map(|(signal, (_, grace))| (signal.name(), duration(*grace)));
    let log = caravel_runtime::LogSpec::default();
    json!({
        "kind": "KubeletConfiguration",
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "address": config.listen.ip(),
        "port": config.listen.port(),
        "readOnlyPort": 0,
        "authentication": {"anonymous": {"enabled": false}, "webhook": {"enabled": true}, "x509": {}},
        "authorization": {"mode": "Webhook"},
        "rotateCertificates": true,
        "clusterDomain": config.cluster_domain,
        "clusterDNS": [config.cluster_dns],
        "resolvConf": config.resolv_conf.to_string_lossy(),
        "staticPodPath": config.manifests.directory.to_string_lossy(),
        "podLogsDir": config.pod_logs.to_string_lossy(),
        "containerLogMaxSize": format!("{}Mi", log.max_size >> 20),
        "containerLogMaxFiles": log.max_files,
        "cgroupDriver": "cgroupfs",
        "cgroupRoot": config.cgroup_parent,
        "cgroupsPerQOS": true,
        "enforceNodeAllocatable": ["pods"],
        "systemReserved": config.reserved.canonical(),
        "cpuCFSQuota": true,
        "cpuManagerPolicy": "none",
        "memoryManagerPolicy": "None",
        "topologyManagerPolicy": "none",
        "failSwapOn": false,
        "memorySwap": {"swapBehavior": "NoSwap"},
        "maxPods": config.max_pods,
        "podPidsLimit": config.pod_max_pids.unwrap_or(-1),
        "allowedUnsafeSysctls": config.sysctls.patterns(),
        "imageGCHighThresholdPercent": config.image_thresholds.high,
        "imageGCLowThresholdPercent": config.image_thresholds.low,
        "evictionHard": thresholds(&eviction.hard),
        "evictionSoft": thresholds(soft.map(|(signal, (amount, _))| (signal, amount))),
        "evictionSoftGracePeriod": BTreeMap::from_iter(grace),
        "evictionMinimumReclaim": thresholds(&eviction.minimum_reclaim),
        "evictionMaxPodGracePeriod": eviction.max_pod_grace,
        "evictionPressureTransitionPeriod": duration(eviction.transition),
        "nodeStatusReportFrequency": duration(config.status_report),
        "shutdownGracePeriod": duration(config.drain.grace),
    })
}

/// The content of `/flagz`.
fn flags(config: &NodeConfig) -> BTreeMap<&'static str, String> {
    let labels = config
        .labels
        .iter()
        .map(|(name, value)| format!("{name}={value}"));
    let hard = thresholds(&config.eviction.hard).into_iter();
    let hard = hard.map(|(signal, amount)| format!("{signal}<{amount}"));
    BTreeMap::from([
        ("node-name", config.name.clone()),
        (
            "node-ip",
            Vec::from_iter(config.node_ips().map(|ip| ip.to_string())).join(","),
        ),
        ("node-label", Vec::from_iter(labels).join(",")),
        ("node-data-dir", config.data_dir.display().to_string()),
        ("kubelet-port", config.listen.port().to_string()),
        ("cgroup-parent", config.cgroup_parent.clone()),
        ("bridge", config.bridge.clone()),
        ("mtu", config.mtu.to_string()),
        ("vxlan-port", config.vxlan_port.to_string()),
        ("wireguard-port", config.wireguard_port.to_string()),
        ("resolv-conf", config.resolv_conf.display().to_string()),
        ("registries", config.registries.display().to_string()),
        (
            "pod-manifest-path",
            config.manifests.directory.display().to_string(),
        ),
        ("max-pods", config.max_pods.to_string()),
        (
            "pod-max-pids",
            config.pod_max_pids.unwrap_or(-1).to_string(),
        ),
        (
            "allowed-unsafe-sysctls",
            config.sysctls.patterns().join(","),
        ),
        (
            "image-gc-high-threshold",
            config.image_thresholds.high.to_string(),
        ),
        (
            "image-gc-low-threshold",
            config.image_thresholds.low.to_string(),
        ),
        ("eviction-hard", Vec::from_iter(hard).join(",")),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_disk_reserve_is_the_larger_hard_threshold() {
        for (thresholds, expected) in [
            ("memory.available<500,nodefs.inodesFree<50%", 0),
            ("nodefs.available<10%,imagefs.available<15%", 150),
            ("nodefs.available<200,imagefs.available<15%", 200),
        ] {
            let hard = BTreeMap::from_iter(thresholds.split(',').map(|threshold| {
                let (signal, amount) = Signal::split(threshold, '<').unwrap();
                (signal, amount.parse::<Amount>().unwrap())
            }));
            assert_eq!(disk_reserve(&hard)(1000), expected, "{thresholds}");
        }
    }
}
