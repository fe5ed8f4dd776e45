//! Refreshes a node's copy of the cluster's address ranges, DNS domain and network settings
//! (ADR 70).
//!
//! The servers publish these settings in two annotations of the default ServiceCIDR, for example:
//!
//! ```text
//! NODE_SETTINGS   cluster-cidr=10.42.0.0/16 service-cidr=10.43.0.0/16 cluster-domain=a.test
//! NODE_NETWORK    pod-network=cni
//! ```
//!
//! The node stores its copy together with its certificates, as its [`Identity`]. It uses the
//! annotations only to notice a change. It then renews its certificates, and takes the values from
//! the server's response.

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

/// The values of `NODE_SETTINGS` and `NODE_NETWORK`. Below, `published` has the values on the
/// ServiceCIDR, and `own` has the node's copy in the same format.
#[derive(PartialEq)]
struct Annotations {
    settings: String,
    network: String,
}

impl Annotations {
    /// Returns the annotations that would match the node's copy.
    fn of_identity(identity: &Identity) -> Self {
        Self {
            settings: as_annotation(identity),
            network: identity.network.clone(),
        }
    }

    /// A missing annotation must not cause a renewal, so its value is taken from `own`.
    fn of_service_cidr(object: &ServiceCIDR, own: &Self) -> Self {
        let annotations = object.annotations();
        Self {
            settings: annotations
                .get(NODE_SETTINGS)
                .unwrap_or(&own.settings)
                .clone(),
            network: annotations
                .get(NODE_NETWORK)
                .unwrap_or(&own.network)
                .clone(),
        }
    }

    /// Whether these published values differ from `own`, apart from IP families that `node` does
    /// not use.
    fn require_renewal(&self, own: &Self, node: Option<&Node>) -> bool {
        self.network != own.network
            || without_unused_families(&self.settings, node.and_then(pod_ranges)) != own.settings
    }
}

impl Renewal<'_> {
    /// Waits until the cluster's settings for this node differ from those in `old`, and returns a
    /// renewed identity with the new settings.
    pub(super) async fn renew_on_settings_change(
        &self,
        old: &Identity,
        client: kube::Client,
    ) -> Identity {
        let own = Annotations::of_identity(old);
        let selection = watcher::Config::default().fields("metadata.name=kubernetes");
        let nodes = Api::<Node>::all(client.clone());
        let events = Api::<ServiceCIDR>::all(client).watcher(selection);
        let mut objects = events.default_backoff().applied_objects().boxed();
        // Until the ServiceCIDR has been read, assume that nothing has changed.
        let mut published = Annotations::of_identity(old);
        // The first delay differs between nodes, so that they do not all renew at once.
        let mut backoff = Backoff::new(jittered_delay(old), LONGEST_WAIT);
        let mut wait = backoff.next_delay();
        loop {
            let annotations_differ = published != own;
            tokio::select! {
                // The ServiceCIDR has changed. Note its annotations, and restart the back-off.
                Some(object) = objects.next() => match object {
                    Ok(object) => {
                        published = Annotations::of_service_cidr(&object, &own);
                        backoff.reset();
                        wait = backoff.next_delay();
                    }
                    Err(error) => tracing::debug!(%error, "watch the cluster's settings"),
                },
                // While the annotations differ from the node's copy, try to renew with a back-off.
                () = tokio::time::sleep(wait), if annotations_differ => {
                    let node = Box::pin(nodes.get(&old.node)).await.ok();
                    if published.require_renewal(&own, node.as_ref()) {
                        match Box::pin(self.renew_settings(old)).await {
                            Ok(Some(new)) => return new,
                            Ok(None) => {}
                            Err(error) => tracing::warn!(
                                "the cluster's settings are not refreshed yet: {}",
                                describe(&error)
                            ),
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
    async fn renew_settings(&self, old: &Identity) -> anyhow::Result<Option<Identity>> {
        let new = self.request(old).await?;
        let from = format!("{} {}", as_annotation(old), old.network);
        let to = format!("{} {}", as_annotation(&new), new.network);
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
    let mut new = old.clone();
    let Some(cluster) = cluster else {
        return new;
    };
    if let Some(network) = cluster.network {
        new.network = network;
    }
    if cluster.authoritative {
        new.cluster_cidr = cluster.cluster_cidr;
        new.service_cidr = cluster.service_cidr;
        new.dns_ip = cluster.dns_ip;
        // A server also sends `cluster.local` if the cluster has no stored domain, as after the
        // restore of an older release's snapshot. The node would then lose its correct domain, so
        // it ignores that value.
        if cluster.domain != "cluster.local" {
            new.domain = cluster.domain;
        }
    }
    new
}

/// Removes from the `published` settings the ranges of each IP family in which the node has no pod
/// range. A renewal would not return those ranges, so they must not count as a change.
///
/// For a node with only an IPv4 pod range, `cluster-cidr=10.42.0.0/16,fd42::/56` becomes
/// `cluster-cidr=10.42.0.0/16`. A setting that is not a list of ranges stays as it is.
fn without_unused_families(published: &str, pod_ranges: Option<Cidrs>) -> String {
    let Some(pod_ranges) = pod_ranges else {
        return published.to_owned();
    };
    let settings = published
        .split(' ')
        .map(|setting| in_families_of(pod_ranges, setting).unwrap_or_else(|| setting.to_owned()));
    Vec::from_iter(settings).join(" ")
}

/// Limits a setting of the form `NAME=RANGES` to the IP families of `pod_ranges`. Returns `None` if
/// the setting has another form, or if no range would be left.
fn in_families_of(pod_ranges: Cidrs, setting: &str) -> Option<String> {
    let (name, value) = setting.split_once('=')?;
    let all: Cidrs = value.parse().ok()?;
    let used = Vec::from_iter(pod_ranges.families().filter_map(|family| all.of(family)));
    let ranges = Cidrs::new(&used).ok()?;
    Some(format!("{name}={ranges}"))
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
            // The node has no pod ranges yet, so nothing is removed.
            ("", &dual),
        ] {
            assert_eq!(
                &without_unused_families(&dual, pod_ranges.parse().ok()),
                expected
            );
        }
    }
}
