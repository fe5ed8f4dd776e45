//! Reconciles the nftables rules that enforce NetworkPolicies on this node, and publishes which
//! pods are covered. A pod is *covered* when its IP and its policies are in the kernel's rules. A
//! new pod starts only once it is covered.
//!
//! The kernel's previous rules stay in force until the policies and all pods of the node are known.
//!
//! Each sync compiles the policies of at most one namespace. A namespace whose changes wait for a
//! later sync is *stale*. Each namespace has a *budget*, which limits the cost of its rules. A
//! policy that does not fit into the budget allows no traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use caravel_cni::Attachments;
use caravel_host::spawn_blocking;
use caravel_network::policy::{Enforcer, Machine, Objects};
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
use crate::cni::attached;
use crate::settings::Settings;
use crate::shared::api_servers::api_endpoints;
use crate::shared::bridge::PodNetworkWatch;
use crate::shared::netlink::Subscription;
use crate::shared::warnings::{NodeEvents, UnservedObjectsWarning, Warnings};

/// The pause after another process has changed the nftables tables. The pause limits how often that
/// process can make the node rebuild the tables.
const REBUILD_DELAY: Duration = Duration::from_millis(250);
const RETRY: Duration = Duration::from_secs(1);
const PERIOD: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(crate) struct PolicyRules {
    pub settings: Arc<Settings>,
    /// The policies that the node has received, and the place where this loop publishes which of
    /// them are in force.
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

impl PolicyRules {
    pub async fn run(mut self) {
        let netlink = Subscription::new(Monitor::policies());
        let mut enforcer = Enforcer::new(Nft);
        let mut warnings = Warnings::default();
        let mut budget_warning = UnservedObjectsWarning::default();
        let mut timer = tokio::time::interval(PERIOD);
        let mut applied: Option<(Arc<Objects>, Machine)> = None;
        let mut reported = BTreeSet::new();
        loop {
            // The supervisor reports a stall if this guard is held for too long.
            let stall_guard = busy();
            let Received { objects, revision } = self.policies.received.lock().clone();
            // `drain` returns true if another process has changed the tables.
            if netlink.drain() {
                enforcer.invalidate();
                applied = None;
            }
            let mut error = None;
            let needs_rules = objects
                .as_ref()
                .is_some_and(|objects| !objects.policies.is_empty());
            if let Some(machine) = self.machine(needs_rules).await {
                let is_applied = |objects: &Arc<Objects>| {
                    applied.as_ref().is_some_and(|(old_objects, old_machine)| {
                        Arc::ptr_eq(old_objects, objects) && *old_machine == machine
                    })
                };
                if let Some(objects) = objects.filter(|objects| !is_applied(objects)) {
                    let result;
                    (enforcer, result) = sync(enforcer, objects.clone(), machine.clone()).await;
                    // `Ok(true)` means that the sync has changed the tables.
                    if matches!(result, Ok(true)) {
                        // Discard the notifications of the node's own changes.
                        netlink.drain();
                    }
                    error = result.err().map(Arc::new);
                    if error.is_none() {
                        let over_budget = enforcer.over_budget();
                        self.report_too_large(&objects, over_budget.difference(&reported));
                        let first = over_budget.first().map(|key| {
                            format!("NetworkPolicy {key} exceeds its namespace's budget, and allows nothing")
                        });
                        let remedy = "simplify the NetworkPolicies of that namespace";
                        budget_warning.set(first, over_budget.len(), remedy);
                        reported = over_budget;
                    }
                    let is_complete = error.is_none() && enforcer.stale().is_empty();
                    applied = is_complete.then(|| (objects, machine.clone()));
                }
                self.report_failure(&mut warnings, error.as_deref());
                let stale = enforcer.stale();
                if !stale.is_empty() {
                    self.policies.request_sync();
                }
                self.policies.in_force.send_modify(|in_force| {
                    if error.is_none() {
                        let before = in_force.pods.take().unwrap_or_default();
                        in_force.pods =
                            needs_rules.then(|| covered(&machine, &stale, revision, &before));
                        in_force.revision = revision;
                    }
                    in_force.error.clone_from(&error);
                });
            }
            drop(stall_guard);
            tokio::select! {
                () = self.stop.cancelled() => return,
                () = self.policies.changed.notified(), if error.is_none() => {}
                () = tokio::time::sleep(RETRY), if error.is_some() => {}
                Ok(()) = self.network.changed() => {}
                Ok(()) = self.next_hops.changed() => {}
                () = netlink.changed() => {
                    tracing::warn!("another process changed the nftables tables `caravel-policy`: restoring them");
                    enforcer.invalidate();
                    applied = None;
                    tokio::time::sleep(REBUILD_DELAY).await;
                }
                _ = timer.tick() => {
                    applied = None;
                    enforcer = check(enforcer).await;
                }
            }
        }
    }

    /// Returns the properties of this node that the rules depend on, or `None` until its pod ranges
    /// and its pods are known.
    async fn machine(&self, needs_rules: bool) -> Option<Machine> {
        let network = self.network.borrow().clone();
        let cluster = self.settings.cluster_cidr;
        let plugin_ranges = self.settings.has_plugin_network().then_some(cluster);
        let mut machine = Machine {
            ranges: plugin_ranges.or_else(|| Some(network.as_ref()?.ranges()))?,
            is_builtin: plugin_ranges.is_none(),
            pods: BTreeMap::new(),
            dns: self.settings.cluster_dns,
            api: self.settings.api_for_pods,
            api_service_addresses: Vec::new(),
            nodes: self.next_hops.borrow().clone(),
        };
        if needs_rules {
            if !self.pods.are_known() {
                return None;
            }
            let addresses = match network {
                Some(network) => network.addresses().await,
                None => (self.attachments.all_addresses().into_iter())
                    .filter_map(|(uid, ips)| Some((uid, attached(&ips, cluster)?)))
                    .collect(),
            };
            for (uid, Attached { ip, second_ip }) in addresses {
                let pod = self
                    .pods
                    .by_uid(&uid)
                    .map(|view| Peer::at(&view.pod, ip, second_ip));
                let ips: Vec<IpAddr> = std::iter::once(ip).chain(second_ip).collect();
                machine.pods.insert(uid, (ips, pod));
            }
            machine.api_service_addresses = self.api_service_addresses();
        }
        Some(machine)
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

    fn report_too_large<'a>(
        &self,
        objects: &Objects,
        over_budget: impl Iterator<Item = &'a String>,
    ) {
        for policy in over_budget.filter_map(|key| objects.policies.get(key)) {
            let message = format!(
                "The policies of this namespace are too large for node {}: this one isolates its pods there and allows nothing",
                self.settings.name
            );
            let about = kube::Resource::object_ref(&**policy, &());
            self.events.warn(about, "PolicyTooLarge", message);
        }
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

async fn sync(
    mut enforcer: Enforcer<Nft>,
    objects: Arc<Objects>,
    machine: Machine,
) -> (Enforcer<Nft>, Result<bool, FirewallError>) {
    spawn_blocking(move || {
        let result = enforcer.sync(&objects, &machine);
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

/// Maps each pod's UID to its IP and to the revision of the policies that are in force for the pod.
/// A pod of a stale namespace keeps its entry from `before`, or is left out if it has none.
fn covered(
    machine: &Machine,
    stale: &BTreeSet<&str>,
    revision: u64,
    before: &BTreeMap<String, (IpAddr, u64)>,
) -> BTreeMap<String, (IpAddr, u64)> {
    let pods = machine.pods.iter().filter_map(|(uid, (ips, pod))| {
        let is_stale = pod
            .as_ref()
            .is_some_and(|pod| stale.contains(pod.namespace.as_str()));
        let covered = if is_stale {
            *before.get(uid)?
        } else {
            (*ips.first()?, revision)
        };
        Some((uid.clone(), covered))
    });
    pods.collect()
}
