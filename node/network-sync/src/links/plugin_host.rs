//! Reconciles the host's settings when a CNI plugin provides the pod network. The built-in bridge,
//! routes and tunnel are then not used.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use caravel_net::{Cidrs, node};
use caravel_network::{NetworkError, ipam, plugin};
use k8s_openapi::api::core::v1::Node;

use super::uplink::Uplink;
use crate::settings::Settings;

const ENCRYPTION_UNSUPPORTED: &str = "the cluster has `pod-encryption: wireguard`, which needs the built-in network, and this node has `pod-network: cni`. Set `pod-encryption: none` and use the plugin's own encryption";
/// The Node annotations in which Calico publishes the addresses of its tunnel links.
const CALICO_TUNNELS: [&str; 4] = [
    "projectcalico.org/IPv4IPIPTunnelAddr",
    "projectcalico.org/IPv4VXLANTunnelAddr",
    "projectcalico.org/IPv4WireguardInterfaceAddr",
    "projectcalico.org/IPv6VXLANTunnelAddr",
];
const FLANNEL_ANNOTATION: &str = "flannel.alpha.coreos.com/backend-type";

/// Removes the remains of the built-in network, which would conflict with the plugin's ranges and
/// routes. Pods that were attached to the built-in network are then restarted.
pub(super) async fn remove_builtin(settings: &Settings) -> Result<(), NetworkError> {
    let ipam_dir = settings.address_dir();
    // The IPAM directory exists only if the built-in network was in use. Otherwise leave the bridge
    // alone, because it may be the plugin's bridge with the same name.
    if !caravel_host::blocking(|| ipam_dir.exists()) {
        return Ok(());
    }
    caravel_network::disconnect(&settings.bridge).await?;
    let doing = format!("remove {}", ipam_dir.display());
    caravel_host::blocking(|| caravel_tree::remove(&ipam_dir))
        .map_err(|source| NetworkError::Io { doing, source })
}

/// Enables IP forwarding, and adds the DNS addresses to the host. Fails if the cluster requires pod
/// encryption.
pub(super) async fn reconcile(settings: &Settings, is_encrypted: bool) -> Result<(), NetworkError> {
    plugin::prepare(
        settings.cluster_cidr,
        &[settings.cluster_dns, settings.nameserver()],
    )
    .await?;
    if is_encrypted {
        return Err(NetworkError::Io {
            doing: "encrypt pod traffic".to_owned(),
            source: io::Error::other(ENCRYPTION_UNSUPPORTED),
        });
    }
    Ok(())
}

/// Whether the host has the first address of each of its pod ranges. DNS, and node ports on
/// loopback, are served through that address, which works only if the plugin has put the address on
/// its bridge. A plugin may instead give the address to a pod, or leave it unused.
pub(super) fn has_gateways(ranges: Cidrs, uplink: &Uplink) -> bool {
    let is_local = |range| {
        uplink
            .interfaces
            .iter()
            .any(|link| link.has(ipam::gateway(range)))
    };
    ranges.iter().all(is_local)
}

/// The addresses from which the processes of other nodes, such as their Ingress proxies, reach this node's pods.
pub(super) fn source_addresses(nodes: &[Arc<Node>], own: &str) -> BTreeSet<IpAddr> {
    let mut all = BTreeSet::new();
    for other in nodes
        .iter()
        .filter(|other| other.metadata.name.as_deref() != Some(own))
    {
        let annotation = |key: &str| other.metadata.annotations.as_ref()?.get(key);
        all.extend(node::addresses(other, "InternalIP"));
        all.extend(
            CALICO_TUNNELS
                .iter()
                .filter_map(|key| annotation(key)?.parse::<IpAddr>().ok()),
        );
        // Flannel's tunnel link has the network address of the node's pod range.
        if annotation(FLANNEL_ANNOTATION).is_some()
            && let Some(ranges) = node::pod_ranges(other)
        {
            all.extend(ranges.iter().map(|range| range.network()));
        }
    }
    all
}
