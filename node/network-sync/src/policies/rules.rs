//! Reconciles the nftables rules that enforce NetworkPolicies on this node, and publishes which
//! pods are covered. A pod is *covered* when its IP and its policies are in the kernel's rules. A
//! new pod starts only once it is covered.
//!
//! The kernel's previous rules stay in force until the policies and all pods of the node are known.
//!
//! Each sync compiles the policies of at most one namespace. A namespace whose changes wait for a
//! later sync is *stale*.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use caravel_cni::Attachments;
use caravel_host::spawn_blocking;
use caravel_network::policy::{ClusterObjects, Enforcer, IngressProxy, LocalNode};
use caravel_network::services::Nft;
use caravel_network::{Attached, FirewallError, Monitor};
use caravel_node_state::events::Events;
use caravel_node_state::pods::Pods;
use caravel_pod::policy_feed::Peer;
use caravel_supervisor::busy;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::runtime::reflector::{ObjectRef, Store};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{Policies, Received};
use crate::cni::primary_and_secondary;
use crate::settings::Settings;
use crate::shared::api_servers::api_endpoints;
use crate::shared::bridge::PodNetworkWatch;
use crate::shared::netlink::Subscription;
use crate::shared::warnings::{NodeEvents, UnservedObjectsWarning, Warnings};

/// The pause after another process has changed the nftables tables. The pause limits how often that
/// process can make the node rebuild the tables.
const REBUILD_DELAY: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often the loop checks that the tables still exist.
const CHECK_PERIOD: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(crate) struct PolicyRules {
    pub settings: Arc<Settings>,
    /// The input (`received`) and the output (`in_force`) of this loop.
    pub policies: Policies,
    pub pods: Pods,
    /// The pod addresses that a CNI plugin has assigned, if one is used.
    pub attachments: Arc<Attachments>,
    /// The built-in pod network, once it is set up.
    pub network: PodNetworkWatch,
    /// The addresses of the other nodes, as this node's pods see them. Host processes on those
    /// nodes, such as the Ingress proxies, connect from these addresses.
    pub next_hops: watch::Receiver<Arc<BTreeSet<IpAddr>>>,
    pub services: Store<Service>,
    pub slices: Store<EndpointSlice>,
    pub events: Events,
    /// Stops the loop between reconciles, and never during one. An nftables transaction that was
    /// still running could otherwise overwrite the rules that the restarted daemon has written.
    pub stop: CancellationToken,
}

/// The inputs of a sync that left no namespace stale. Syncing them again would change nothing.
struct SyncedInputs {
    objects: Arc<ClusterObjects>,
    local_node: LocalNode,
}

impl SyncedInputs {
    fn is_same(&self, objects: &Arc<ClusterObjects>, local_node: &LocalNode) -> bool {
        Arc::ptr_eq(&self.objects, objects) && self.local_node == *local_node
    }
}

/// Tracks the reports about policies that are *over budget*: their rules would exceed the size
/// limit of their namespace, so they allow no traffic.
#[derive(Default)]
struct BudgetReports {
    node_warning: UnservedObjectsWarning,
    /// The policies, as `namespace/name`, that already have an Event.
    reported: BTreeSet<String>,
}

impl PolicyRules {
    /// Repeats three steps until it is stopped:
    ///
    /// 1. If the policies or the node have changed, the `Enforcer` syncs the kernel's rules.
    /// 2. The loop publishes which pods are covered, which lets waiting pods start.
    /// 3. The loop waits for the next change.
    pub async fn run(mut self) {
        let netlink = Subscription::new(Monitor::policies());
        let mut enforcer = Enforcer::new(Nft);
        let mut warnings = Warnings::default();
        let mut budget_reports = BudgetReports::default();
        let mut check_timer = tokio::time::interval(CHECK_PERIOD);
        // Clearing this forces a sync.
        let mut last_synced: Option<SyncedInputs> = None;
        loop {
            // The supervisor reports a stall if this guard is held for too long.
            let stall_guard = busy();
            let Received { objects, revision } = self.policies.received.lock().clone();
            let others_changed_tables = netlink.drain();
            if others_changed_tables {
                enforcer.invalidate();
                last_synced = None;
            }
            let mut error: Option<Arc<FirewallError>> = None;
            let has_policies = objects
                .as_ref()
                .is_some_and(|objects| !objects.policies.is_empty());
            if let Some(local_node) = self.describe_local_node(has_policies).await {
                // Sync once the policies have arrived, unless these inputs are already synced.
                if let Some(objects) = objects
                    && !last_synced
                        .as_ref()
                        .is_some_and(|last| last.is_same(&objects, &local_node))
                {
                    let result;
                    (enforcer, result) = sync(enforcer, objects.clone(), local_node.clone()).await;
                    match result {
                        Ok(has_changed_tables) => {
                            if has_changed_tables {
                                // Discard the notifications of the node's own changes.
                                netlink.drain();
                            }
                            self.report_over_budget(&mut budget_reports, &objects, &enforcer);
                        }
                        Err(cause) => error = Some(Arc::new(cause)),
                    }
                    let is_complete = error.is_none() && enforcer.stale().is_empty();
                    last_synced = is_complete.then(|| SyncedInputs {
                        objects,
                        local_node: local_node.clone(),
                    });
                }
                self.report_failure(&mut warnings, error.as_deref());
                let stale = enforcer.stale();
                // Run again at once, to compile the next stale namespace.
                if !stale.is_empty() {
                    self.policies.request_sync();
                }
                match &error {
                    None => self.publish_coverage(&local_node, &stale, revision, has_policies),
                    Some(cause) => self.publish_error(cause),
                }
            }
            drop(stall_guard);
            tokio::select! {
                () = self.stop.cancelled() => return,
                // After an error, new requests do not shorten the wait for the retry.
                () = self.policies.changed.notified(), if error.is_none() => {}
                () = tokio::time::sleep(RETRY_DELAY), if error.is_some() => {}
                Ok(()) = self.network.changed() => {}
                Ok(()) = self.next_hops.changed() => {}
                () = netlink.changed() => {
                    tracing::warn!("another process changed the nftables tables `caravel-policy`: restoring them");
                    enforcer.invalidate();
                    last_synced = None;
                    tokio::time::sleep(REBUILD_DELAY).await;
                }
                _ = check_timer.tick() => {
                    last_synced = None;
                    enforcer = check(enforcer).await;
                }
            }
        }
    }

    /// Returns the properties of this node that the rules depend on, or `None` until its pod ranges
    /// and its pods are known.
    async fn describe_local_node(&self, has_policies: bool) -> Option<LocalNode> {
        let builtin_network = self.network.borrow().clone();
        let cluster = self.settings.cluster_cidr;
        let is_builtin = !self.settings.has_plugin_network();
        let ranges = if is_builtin {
            builtin_network.as_ref()?.ranges()
        } else {
            cluster
        };
        let mut local_node = LocalNode {
            ranges,
            is_builtin,
            pods: BTreeMap::new(),
            dns: self.settings.cluster_dns,
            api: self.settings.api_for_pods,
            api_service_addresses: Vec::new(),
            nodes: self.next_hops.borrow().clone(),
            proxy: IngressProxy {
                user: caravel_privileges::Service::Ingress.user(),
                node_ips: self.settings.node_ips().collect(),
                cluster_cidr: cluster,
            },
        };
        // Without policies there are no rules, so the pods do not matter.
        if !has_policies {
            return Some(local_node);
        }
        if !self.pods.are_known() {
            return None;
        }
        let addresses = match builtin_network {
            Some(network) => network.addresses().await,
            None => self.plugin_addresses(),
        };
        for (uid, Attached { ip, second_ip }) in addresses {
            // The details are the pod's namespace, labels and ports.
            let details = self
                .pods
                .by_uid(&uid)
                .map(|view| Peer::at(&view.pod, ip, second_ip));
            let ips: Vec<IpAddr> = std::iter::once(ip).chain(second_ip).collect();
            local_node.pods.insert(uid, (ips, details));
        }
        local_node.api_service_addresses = self.api_service_addresses();
        Some(local_node)
    }

    /// The addresses that the CNI plugin has assigned, by pod UID.
    fn plugin_addresses(&self) -> Vec<(String, Attached)> {
        let mut addresses = Vec::new();
        for (uid, ips) in self.attachments.all_addresses() {
            if let Some(pod_addresses) = primary_and_secondary(&ips, self.settings.cluster_cidr) {
                addresses.push((uid, pod_addresses));
            }
        }
        addresses
    }

    /// Returns the cluster IP and the endpoints of the Service `default/kubernetes`. A policy that
    /// allows one of these addresses allows traffic to the API servers.
    fn api_service_addresses(&self) -> Vec<SocketAddr> {
        let service = self
            .services
            .get(&ObjectRef::new("kubernetes").within("default"));
        let cluster_ip =
            service.and_then(|service| service.spec.as_ref()?.cluster_ip.as_ref()?.parse().ok());
        let cluster_ip = cluster_ip.map(|ip| SocketAddr::new(ip, 443));
        cluster_ip
            .into_iter()
            .chain(api_endpoints(&self.slices))
            .collect()
    }

    fn publish_coverage(
        &self,
        local_node: &LocalNode,
        stale: &BTreeSet<&str>,
        revision: u64,
        has_policies: bool,
    ) {
        self.policies.in_force.send_modify(|in_force| {
            let previously_covered = in_force.pods.take().unwrap_or_default();
            // Without policies, no pod needs rules, so `pods` stays `None`. A new pod then waits
            // only for `in_force.revision` to catch up.
            if has_policies {
                in_force.pods = Some(covered_pods(
                    local_node,
                    stale,
                    revision,
                    &previously_covered,
                ));
            }
            in_force.revision = revision;
            in_force.error = None;
        });
    }

    /// After an error the previous rules are still in force, so their coverage stays published.
    fn publish_error(&self, error: &Arc<FirewallError>) {
        self.policies
            .in_force
            .send_modify(|in_force| in_force.error = Some(error.clone()));
    }

    /// Emits an Event for each policy that has newly exceeded its budget, and updates the node's
    /// warning.
    fn report_over_budget(
        &self,
        reports: &mut BudgetReports,
        objects: &ClusterObjects,
        enforcer: &Enforcer<Nft>,
    ) {
        let over_budget = enforcer.over_budget();
        let unreported = over_budget.difference(&reports.reported);
        for policy in unreported.filter_map(|key| objects.policies.get(key)) {
            let message = format!(
                "The policies of this namespace are too large for node {}: this one isolates its pods there and allows nothing",
                self.settings.name
            );
            let about = kube::Resource::object_ref(&**policy, &());
            self.events.warn(about, "PolicyTooLarge", message);
        }
        let first = over_budget.first().map(|key| {
            format!("NetworkPolicy {key} exceeds its namespace's budget, and allows nothing")
        });
        let remedy = "simplify the NetworkPolicies of that namespace";
        reports.node_warning.set(first, over_budget.len(), remedy);
        reports.reported = over_budget;
    }

    fn report_failure(&self, warnings: &mut Warnings, error: Option<&FirewallError>) {
        let remedy = "run `caravel check` on the node, which retries by itself";
        let failure = error.map(|cause| {
            (
                format!("NetworkPolicy rules cannot be applied: {cause}"),
                remedy.to_owned(),
            )
        });
        let events = NodeEvents::new(&self.settings.name, &self.events);
        warnings.set(&events, "NetworkPolicyFailed", Vec::from_iter(failure));
    }
}

/// Runs `Enforcer::sync` on a blocking thread, and hands the enforcer back with the result.
async fn sync(
    mut enforcer: Enforcer<Nft>,
    objects: Arc<ClusterObjects>,
    local_node: LocalNode,
) -> (Enforcer<Nft>, Result<bool, FirewallError>) {
    spawn_blocking(move || {
        let result = enforcer.sync(&objects, &local_node);
        (enforcer, result)
    })
    .await
}

/// Detects tables that were deleted without a notification, and lets the next sync retry the
/// namespaces that are over budget.
async fn check(mut enforcer: Enforcer<Nft>) -> Enforcer<Nft> {
    let _stall_guard = busy();
    spawn_blocking(move || {
        enforcer.check();
        enforcer
    })
    .await
}

/// Maps the UID of each covered pod to its IP and to the revision of its policies. A stale
/// namespace still has its old rules, so only its `previously_covered` pods are covered.
fn covered_pods(
    local_node: &LocalNode,
    stale: &BTreeSet<&str>,
    revision: u64,
    previously_covered: &BTreeMap<String, (IpAddr, u64)>,
) -> BTreeMap<String, (IpAddr, u64)> {
    let pods = local_node.pods.iter().filter_map(|(uid, (ips, details))| {
        let is_stale = details
            .as_ref()
            .is_some_and(|pod| stale.contains(pod.namespace.as_str()));
        let ip_and_revision = if is_stale {
            *previously_covered.get(uid)?
        } else {
            (*ips.first()?, revision)
        };
        Some((uid.clone(), ip_and_revision))
    });
    pods.collect()
}
