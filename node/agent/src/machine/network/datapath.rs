//! Checks that the packets of pods on a CNI plugin's network pass the host's netfilter hooks. The built-in Services and NetworkPolicy
//! see no others, and a policy must never be silently ignored.

use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use caravel_cni::{INTERFACE, Network, config};
use caravel_net::Family;
use caravel_network::plugin::{self, Datapath};
use k8s_openapi::api::core::v1::Pod;

use super::warnings::Warnings;
use crate::NodeConfig;
use crate::context::NodeContext;
use crate::status::events::Kind;

const PERIOD: Duration = Duration::from_secs(30);

/// Cilium's links look routed, but eBPF redirects their packets.
pub(crate) fn admit(config: &NodeConfig, network: &Network) -> Result<(), String> {
    let is_cilium = network.has_plugin("cilium-cni") || network.delegates_to("cilium");
    if config.has_plugin_network() && config.cni.network_policy && is_cilium {
        return Err(unenforceable("Cilium forwards packets"));
    }
    Ok(())
}

/// The node has rules only for the IP families of `cluster-cidr`.
pub(crate) fn check_families(config: &NodeConfig, addresses: &[IpAddr]) -> Result<(), String> {
    let is_foreign = |ip: &&IpAddr| config.cluster_cidr.of(Family::of(**ip)).is_none();
    match addresses.iter().find(is_foreign) {
        Some(ip) if config.cni.network_policy => Err(unenforceable(&format!(
            "the CNI plugin assigned {ip}, of a family that cluster-cidr lacks: its packets go"
        ))),
        _ => Ok(()),
    }
}

fn unenforceable(cause: &str) -> String {
    format!(
        "{cause} past the node's packet rules, so the built-in NetworkPolicy cannot be enforced. Set `disable-network-policy: true` on the node to leave policies to the plugin"
    )
}

/// For a pod that has just been connected.
pub(crate) async fn check(context: &NodeContext, pod: &Pod, netns: &Path) -> Result<(), String> {
    let NodeConfig {
        cni, cluster_cidr, ..
    } = &context.config;
    if !cni.services && !cni.network_policy {
        return Ok(());
    }
    match plugin::datapath(netns, INTERFACE)
        .await
        .map_err(|error| error.to_string())?
    {
        Datapath::Routed => Ok(()),
        Datapath::Bridged => {
            context.network_facts.has_plugin_bridge.store(true, Relaxed);
            plugin::filter_bridges(*cluster_cidr)
                .await
                .map_err(|error| error.to_string())
        }
        Datapath::Bypass if cni.network_policy => {
            Err(unenforceable("the CNI plugin connects the pod"))
        }
        Datapath::Bypass => {
            let message = "The CNI plugin connects the pod past the node's packet rules: it reaches Services and cluster DNS only if the plugin routes them to the node";
            context
                .events
                .pod(pod, Kind::Warning, "ServicesBypassed", message);
            Ok(())
        }
    }
}

/// Reports the running pods that were connected while policies were left to the plugin, and keeps `br_netfilter` on.
pub(super) async fn keep(context: &NodeContext) {
    let (cni, has_bridge) = (
        &context.config.cni,
        &context.network_facts.has_plugin_bridge,
    );
    if !context.config.has_plugin_network() || !cni.services && !cni.network_policy {
        return;
    }
    let network = caravel_host::blocking(|| config::first(&cni.plugins.conf_dir));
    let is_refused = network.is_ok_and(|network| admit(&context.config, &network).is_err());
    let mut bypassing = Vec::new();
    for sandbox in context.runtime.sandboxes().await.unwrap_or_default() {
        let uid = sandbox.spec.pod_uid;
        let Some(netns) = sandbox
            .netns
            .filter(|_| context.cni.addresses(&uid).is_some())
        else {
            continue;
        };
        let found = plugin::datapath(&netns, INTERFACE).await.ok();
        has_bridge.fetch_or(found == Some(Datapath::Bridged), Relaxed);
        if cni.network_policy && (is_refused || found == Some(Datapath::Bypass)) {
            bypassing.push(uid);
        }
    }
    let mut warnings = Warnings::default();
    loop {
        bypassing.retain(|uid| context.cni.addresses(uid).is_some());
        let mut problems = Vec::new();
        if !bypassing.is_empty() {
            let message = "NetworkPolicy is not enforced for running pods whose packets bypass the node's rules";
            let remedy = "set `disable-network-policy: true` to leave policies to the plugin, or delete those pods";
            problems.push((message.to_owned(), remedy.to_owned()));
        }
        if has_bridge.load(Relaxed)
            && let Err(error) = plugin::filter_bridges(context.config.cluster_cidr).await
        {
            let message = format!(
                "Services and NetworkPolicy do not apply between the pods of this node: {error}"
            );
            problems.push((message, "load that module".to_owned()));
        }
        warnings.set(context, "PacketRulesBypassed", problems);
        tokio::time::sleep(PERIOD).await;
    }
}
