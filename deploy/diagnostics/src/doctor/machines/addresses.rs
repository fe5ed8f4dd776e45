//! Reports running nodes that have the same InternalIP. Nodes can share an InternalIP only if pod
//! traffic is encrypted with WireGuard.

use crate::doctor::facts::Facts;
use crate::doctor::findings::{Finding, Severity};
use caravel_client::{Api, Kubeconfig, connect};
use caravel_net::node::POD_ENCRYPTION;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns nothing if pod encryption is on, or if the user may not read that setting.
pub async fn findings(kubeconfig: &Kubeconfig, facts: &Facts) -> Vec<Finding> {
    let running = facts
        .nodes
        .iter()
        .flatten()
        .filter(|node| !node.has_stopped_heartbeats());
    let addresses = running.filter_map(|node| Some((node.name.as_str(), node.address?)));
    let problems = duplicates(addresses);
    if problems.is_empty() {
        return problems;
    }
    match tokio::time::timeout(TIMEOUT, is_encrypted(kubeconfig)).await {
        Ok(Ok(is_on)) if !is_on => problems,
        // Encryption is on, or the request failed or timed out.
        _ => Vec::new(),
    }
}

/// Whether pod traffic is encrypted. The setting is an annotation of the default ServiceCIDR.
pub(crate) async fn is_encrypted(kubeconfig: &Kubeconfig) -> anyhow::Result<bool> {
    let client = connect::connect(&kubeconfig.config()).await?;
    let range = Api::<ServiceCIDR>::all(client).get("kubernetes").await?;
    let annotations = range.metadata.annotations.unwrap_or_default();
    Ok(annotations
        .get(POD_ENCRYPTION)
        .is_some_and(|mode| mode == "wireguard"))
}

fn duplicates<'a>(nodes: impl Iterator<Item = (&'a str, IpAddr)>) -> Vec<Finding> {
    let mut owners = BTreeMap::<IpAddr, Vec<&str>>::new();
    for (name, address) in nodes {
        owners.entry(address).or_default().push(name);
    }
    owners.retain(|address, names| names.len() > 1 && !address.is_loopback());
    let finding = |(address, names): (IpAddr, Vec<&str>)| {
        Finding {
        severity: Severity::Problem,
        code: "node-address-shared",
        subject: address.to_string(),
        message: format!(
            "nodes {} have the same InternalIP {address}, so traffic to their pods is lost",
            names.join(", ")
        ),
        remedy: "give each its own `node-ip`. If they are behind different NATs, set `pod-encryption: wireguard` on the servers".into(),
    }
    };
    owners.into_iter().map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_repeated_address_is_one_problem() {
        let nodes = [("a", 1), ("b", 2), ("c", 1)];
        let nodes = nodes.map(|(name, host)| (name, IpAddr::from([10, 0, 0, host])));
        let found = duplicates(nodes.into_iter());
        assert_eq!(
            Vec::from_iter(found.iter().map(|finding| finding.message.as_str())),
            ["nodes a, c have the same InternalIP 10.0.0.1, so traffic to their pods is lost"]
        );
    }
}
