//! Refreshes a node's copy of the cluster's address ranges, DNS domain and network settings (ADR 70).
//!
//! The servers publish these settings in annotations of the default ServiceCIDR. The node uses the
//! annotations only to notice a change. It then renews its certificates, and takes the values from
//! the server's response. The node stores the settings together with its certificates, as its
//! [`Identity`].

use super::{Renewal, jittered_delay};
use crate::joining::Identity;
use caravel_client::Api;
use caravel_client::describe;
use caravel_host::Backoff;
use caravel_net::Cidrs;
use caravel_net::node::pod_ranges;
use caravel_rpc::cluster::v1::ClusterConfig;
use caravel_rpc::{NODE_NETWORK, NODE_SETTINGS, node_settings};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::ResourceExt as _;
use kube::runtime::{WatchStreamExt as _, watcher};
use std::time::Duration;

const LONGEST_WAIT: Duration = Duration::from_secs(300);

impl Renewal<'_> {
    /// Waits until the cluster's settings for this node differ from those in `old`, and returns a
    /// renewed identity with the new settings.
    pub(super) async fn renew_on_settings_change(
        &self,
        old: &Identity,
        client: kube::Client,
    ) -> Identity {
        let own = as_annotation(old);
        let selection = watcher::Config::default().fields("metadata.name=kubernetes");
        let nodes = Api::<Node>::all(client.clone());
        let events = Api::<ServiceCIDR>::all(client).watcher(selection);
        let mut objects = events.default_backoff().applied_objects().boxed();
        let mut published = own.clone();
        let mut has_other_network = false;
        // The first delay differs between nodes, so that they do not all renew at once.
        let mut backoff = Backoff::new(jittered_delay(old), LONGEST_WAIT);
        let mut wait = backoff.next_delay();
        loop {
            tokio::select! {
                Some(object) = objects.next() => match object {
                    Ok(object) => {
                        published.clone_from(object.annotations().get(NODE_SETTINGS).unwrap_or(&own));
                        has_other_network = object.annotations().get(NODE_NETWORK).is_some_and(|network| *network != old.network);
                        backoff.reset();
                        wait = backoff.next_delay();
                    }
                    Err(error) => tracing::debug!(%error, "watch the cluster's settings"),
                },
                () = tokio::time::sleep(wait), if published != own || has_other_network => {
                    let node = Box::pin(nodes.get(&old.node)).await.ok();
                    if has_other_network || without_unused_families(&published, node.as_ref().and_then(pod_ranges)) != own {
                        match Box::pin(self.refresh(old)).await {
                            Ok(Some(new)) => return new,
                            Ok(None) => {}
                            Err(error) => tracing::warn!("the cluster's settings are not refreshed yet: {}", describe(&error)),
                        }
                    }
                    wait = backoff.next_delay();
                }
                else => return std::future::pending().await,
            }
        }
    }

    /// Renews the identity to get the new settings. Returns `None` if the response still has the
    /// old settings. That happens if the server lags, or if the node must first get new pod ranges.
    async fn refresh(&self, old: &Identity) -> anyhow::Result<Option<Identity>> {
        let new = self.request(old).await?;
        let [from, to] =
            [old, &new].map(|identity| format!("{} {}", as_annotation(identity), identity.network));
        if from == to {
            return Ok(None);
        }
        tracing::warn!(
            from,
            to,
            "the cluster's settings have changed; running pods keep their DNS configuration"
        );
        self.store(new).map(Some)
    }
}

/// Applies the settings in a renewal's response to `old`. The address ranges and the domain are
/// applied only if the server marks them as `authoritative`, which means that they are the
/// cluster's stored values. A server of an earlier release responds with the values of its own
/// command-line flags, which may be wrong.
pub(super) fn refreshed(old: &Identity, cluster: Option<ClusterConfig>) -> Identity {
    let network = cluster.as_ref().and_then(|cluster| cluster.network.clone());
    let old = Identity {
        network: network.unwrap_or_else(|| old.network.clone()),
        ..old.clone()
    };
    match cluster {
        Some(cluster) if cluster.authoritative => Identity {
            cluster_cidr: cluster.cluster_cidr,
            service_cidr: cluster.service_cidr,
            dns_ip: cluster.dns_ip,
            // The default domain may only mean that the cluster has stored no domain, as after the
            // restore of an older release's snapshot. So the default never replaces the node's own
            // domain.
            domain: if cluster.domain == "cluster.local" {
                old.domain.clone()
            } else {
                cluster.domain
            },
            ..old
        },
        _ => old,
    }
}

/// Removes from the `published` settings the ranges of each IP family in which the node has no pod
/// range. A renewal would not return those ranges, so they must not count as a change.
fn without_unused_families(published: &str, pod_ranges: Option<Cidrs>) -> String {
    let narrow = |setting: &str| {
        let (name, value) = setting.split_once('=')?;
        let cluster: Cidrs = value.parse().ok()?;
        let ranges = pod_ranges?
            .families()
            .filter_map(|family| cluster.of(family));
        let ranges = Cidrs::new(&Vec::from_iter(ranges)).ok()?;
        Some(format!("{name}={ranges}"))
    };
    let settings = published
        .split(' ')
        .map(|setting| narrow(setting).unwrap_or_else(|| setting.to_owned()));
    Vec::from_iter(settings).join(" ")
}

/// Formats the node's current ranges and domain in the same way as the published annotation.
fn as_annotation(identity: &Identity) -> String {
    node_settings(
        &identity.cluster_cidr,
        &identity.service_cidr,
        &identity.domain,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_domain_is_replaced_only_by_an_authoritative_non_default_value() {
        let stored = include_str!("../../../../tests/upgrade/node-identity/identity.json");
        let mut old: Identity = serde_json::from_str(stored).unwrap();
        old.domain = "old.test".into();
        for (authoritative, domain, expected) in [
            (true, "home.test", "home.test"),
            (false, "home.test", "old.test"),
            (true, "cluster.local", "old.test"),
        ] {
            let cluster = ClusterConfig {
                domain: domain.into(),
                authoritative,
                ..ClusterConfig::default()
            };
            assert_eq!(refreshed(&old, Some(cluster)).domain, expected);
        }
    }

    #[test]
    fn a_response_without_network_settings_keeps_the_old_ones() {
        let stored = include_str!("../../../../tests/upgrade/node-identity/identity.json");
        let mut old: Identity = serde_json::from_str(stored).unwrap();
        old.network = "pod-network=cni".into();
        for (sent, expected) in [(None, "pod-network=cni"), (Some(""), "")] {
            let cluster = ClusterConfig {
                network: sent.map(str::to_owned),
                authoritative: true,
                ..ClusterConfig::default()
            };
            assert_eq!(refreshed(&old, Some(cluster)).network, expected);
        }
    }

    #[test]
    fn a_new_ip_family_concerns_only_the_nodes_with_a_range_in_it() {
        let single = node_settings("10.42.0.0/16", "10.43.0.0/16", "a.test");
        let dual = node_settings(
            "10.42.0.0/16,fd42::/56",
            "10.43.0.0/16,fd43::/112",
            "a.test",
        );
        for (pod_ranges, expected) in [
            ("10.42.1.0/24", &single),
            ("10.42.1.0/24,fd42::/64", &dual),
            ("", &dual),
        ] {
            assert_eq!(
                &without_unused_families(&dual, pod_ranges.parse().ok()),
                expected
            );
        }
    }
}
