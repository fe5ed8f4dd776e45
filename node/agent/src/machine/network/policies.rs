//! Reconciles the NetworkPolicy rules, and holds a new pod back until they cover it.
//!
//! The previous daemon's rules stay in force until this one knows the policies and all pods of the node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_network::Monitor;
use caravel_network::policy::{Enforcer, Machine, Objects};
use caravel_network::services::Nft;
use caravel_pod::policy_feed::Peer;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::runtime::reflector::{ObjectRef, Store};

use super::kernel::Events;
use super::warnings::Warnings;
use crate::context::NodeContext;
use crate::sources::policy_feed::{InForce, Known};
use crate::sources::static_pods::is_static;
use crate::sources::watch_manager::number;
use crate::spawn::blocking;

/// Limits the rate at which another process can make the node rebuild its tables.
const SETTLE: Duration = Duration::from_millis(250);
const RETRY: Duration = Duration::from_secs(1);
const PERIOD: Duration = Duration::from_secs(60);
/// A pod waits this long before it reports why.
const PATIENCE: Duration = Duration::from_secs(20);

/// Waits until every policy that is older than the pod applies to it. The pod has its IP and no container yet.
pub(crate) async fn cover(
    context: &NodeContext,
    pod: &Pod,
    attached: caravel_network::Attached,
) -> Result<(), String> {
    if context.is_standalone() {
        // Only the pods of namespaces without policies are started then.
        return Ok(());
    }
    let ip = attached.ip;
    let uid = pod.metadata.uid();
    let revision = match is_static(uid) {
        true => 1,
        false => number(pod.metadata.resource_version.as_deref()),
    };
    let covers = |in_force: &InForce| match &in_force.pods {
        None => in_force.revision >= revision,
        Some(pods) => pods
            .get(uid)
            .is_some_and(|covered| covered.0 == ip && covered.1 >= revision),
    };
    context.policy_feed.changed.notify_one();
    let mut in_force = context.policies.subscribe();
    if (tokio::time::timeout(PATIENCE, in_force.wait_for(covers)).await).is_ok() {
        if in_force.borrow().pods.is_none() {
            return Ok(());
        }
        let forgotten = crate::spawn::blocking(move || {
            std::iter::once(ip)
                .chain(attached.second_ip)
                .try_for_each(caravel_network::services::forget_address)
        });
        return (forgotten.await)
            .map_err(|error| format!("remove the tracked connections of {ip}: {error}"));
    }
    let error = context.policies.borrow().error.clone();
    let why = error.unwrap_or_else(|| "the node has not received them from the API server".into());
    Err(format!("network policies are not in force: {why}"))
}

/// Until the daemon stops.
pub(crate) async fn keep(context: Arc<NodeContext>, slices: Store<EndpointSlice>) {
    let events = Events::new(Monitor::policies());
    let mut network = context.network.clone();
    let mut next_hops = context.network_facts.next_hops.subscribe();
    let mut enforcer = Enforcer::new(Nft);
    let mut warnings = Warnings::default();
    let mut timer = tokio::time::interval(PERIOD);
    let (mut last, mut reported) = (None::<(Arc<Objects>, Machine)>, BTreeSet::new());
    loop {
        let Known { objects, revision } = context.policy_feed.known.lock().clone();
        if events.drain() {
            enforcer.invalidate();
            last = None;
        }
        let mut error = None;
        let needs_rules = objects.as_ref().is_some_and(|it| !it.policies.is_empty());
        if let Some(machine) = machine(&context, &slices, needs_rules).await {
            let is_applied = |objects: &Arc<Objects>| {
                (last.as_ref()).is_some_and(|it| Arc::ptr_eq(&it.0, objects) && it.1 == machine)
            };
            if let Some(objects) = objects.filter(|it| !is_applied(it)) {
                let inputs = (objects.clone(), machine.clone());
                let result;
                let machine = machine.clone();
                (enforcer, result) = blocking(move || {
                    let result = enforcer.sync(&objects, &machine);
                    (enforcer, result)
                })
                .await;
                if matches!(result, Ok(true)) {
                    // These are the node's own changes.
                    events.drain();
                }
                error = result.err().map(|error| error.to_string());
                if error.is_none() {
                    let over_budget = enforcer.over_budget();
                    report(&context, &inputs.0, over_budget.difference(&reported));
                    reported = over_budget;
                }
                last = (error.is_none() && enforcer.stale().is_empty()).then_some(inputs);
            }
            let remedy = "run `caravel check` on the node, which retries by itself";
            let failure = error.iter().map(|cause| {
                (
                    format!("NetworkPolicy rules cannot be applied: {cause}"),
                    remedy.to_owned(),
                )
            });
            warnings.set(&context, "NetworkPolicyFailed", failure.collect());
            let stale = enforcer.stale();
            if !stale.is_empty() {
                context.policy_feed.changed.notify_one();
            }
            context.policies.send_modify(|in_force| {
                if error.is_none() {
                    let before = in_force.pods.take().unwrap_or_default();
                    in_force.pods =
                        needs_rules.then(|| covered(&machine, &stale, revision, &before));
                    in_force.revision = revision;
                }
                in_force.error.clone_from(&error);
            });
        }
        tokio::select! {
            () = context.shutdown.cancelled() => return,
            () = context.policy_feed.changed.notified(), if error.is_none() => {}
            () = tokio::time::sleep(RETRY), if error.is_some() => {}
            Ok(()) = network.changed() => {}
            Ok(()) = next_hops.changed() => {}
            () = events.changed() => {
                tracing::warn!("another process changed the nftables tables `caravel-policy`: restoring them");
                enforcer.invalidate();
                last = None;
                tokio::time::sleep(SETTLE).await;
            }
            _ = timer.tick() => {
                last = None;
                enforcer = blocking(move || {
                    enforcer.check();
                    enforcer
                })
                .await;
            }
        }
    }
}

/// The pods of a stale namespace are covered as far as they were before.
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

/// `None` until the node's pods are known.
async fn machine(
    context: &NodeContext,
    slices: &Store<EndpointSlice>,
    needs_rules: bool,
) -> Option<Machine> {
    let network = context.network.borrow().clone();
    let cluster = context.config.cluster_cidr;
    let of_plugin = context.config.has_plugin_network().then_some(cluster);
    let mut machine = Machine {
        ranges: of_plugin.or_else(|| Some(network.as_ref()?.ranges()))?,
        is_builtin: of_plugin.is_none(),
        pods: BTreeMap::new(),
        dns: context.config.cluster_dns,
        api: context.config.api_for_pods,
        api_aliases: Vec::new(),
        nodes: context.network_facts.next_hops.borrow().clone(),
    };
    if needs_rules {
        if !context.pods.are_known() {
            return None;
        }
        let addresses = match network {
            Some(network) => network.addresses().await,
            None => (context.cni.all_addresses().into_iter())
                .filter_map(|(uid, ips)| Some((uid, super::cni::attached(&ips, cluster)?)))
                .collect(),
        };
        for (uid, it) in addresses {
            let pod = context
                .pods
                .by_uid(&uid)
                .map(|view| Peer::at(&view.pod, it.ip, it.second_ip));
            let ips: Vec<IpAddr> = std::iter::once(it.ip).chain(it.second_ip).collect();
            machine.pods.insert(uid, (ips, pod));
        }
        machine.api_aliases = api_aliases(context, slices);
    }
    Some(machine)
}

fn api_aliases(context: &NodeContext, slices: &Store<EndpointSlice>) -> Vec<SocketAddr> {
    let service = (context.services).get(&ObjectRef::new("kubernetes").within("default"));
    let cluster_ip = service.and_then(|it| it.spec.as_ref()?.cluster_ip.as_ref()?.parse().ok());
    let cluster_ip = cluster_ip.map(|ip| SocketAddr::new(ip, 443));
    cluster_ip
        .into_iter()
        .chain(super::api_endpoints(slices))
        .collect()
}

fn report<'a>(
    context: &NodeContext,
    objects: &Objects,
    over_budget: impl Iterator<Item = &'a String>,
) {
    for policy in over_budget.filter_map(|key| objects.policies.get(key)) {
        let message = format!(
            "The policies of this namespace are too large for node {}: this one isolates its pods there and allows nothing",
            context.config.name
        );
        let about = kube::Resource::object_ref(&**policy, &());
        context.events.warn(about, "PolicyTooLarge", message);
    }
}
