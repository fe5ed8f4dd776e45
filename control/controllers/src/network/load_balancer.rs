//! The leader's part of the built-in load balancer: gives each LoadBalancer Service the nodes'
//! addresses, or an address from a pool.
//!
//! One reconcile handles all Services, so that no address or port is given to two Services. A
//! Service whose status another controller writes is *foreign*, and is left to that controller.
//! While MetalLB has an address pool, new Services without a `loadBalancerClass` are left to
//! MetalLB. Events and the finalizer follow upstream's service controller in
//! `k8s.io/cloud-provider`.

mod metallb;
mod nodes;
mod on_nodes;
mod pool;
mod request;
mod status;
#[cfg(test)]
mod tests;

use std::net::IpAddr;

use caravel_api::{Kind, ObjectName};
use caravel_net::balancer::{self, CLASS, Mode};
use caravel_store::{Entry, Index, Undecodable};
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use serde_json::Value;

use super::discovery::service_slices;
use super::{ingress, ingress_address};
use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, on, on_any};
use crate::engine::writes::action::{Action, Attempts, Plan, name_of};
use crate::engine::writes::outcomes::Verb;
use crate::query::summary::{Summaries, Summary, before_and_after, entries_before_and_after};
use nodes::NodeNetwork;
use request::Request;

pub const CONTROLLER: Controller = Controller {
    name: "load-balancer",
    identity: status::IDENTITY,
    workers: 1,
    wakes: &[
        on::<Service>(if_relevant),
        on::<Node>(|changed| enqueue_if(NodeNetwork::has_changed(changed))),
        on::<EndpointSlice>(if_local_endpoints_changed),
        on::<Ingress>(if_first_or_last_ingress),
        on::<CustomResourceDefinition>(|changed| {
            enqueue_if(changed.meta().name == metallb::POOL_CRD)
        }),
        on_any(|changed| enqueue_if(metallb::is_pool(&changed.entry.key))),
    ],
    reconcile,
};

/// Indexes the Services of type LoadBalancer, and the Services that used to have that type and
/// still need a cleanup. They all have the empty string as their index key.
static RELEVANT: Index<Service> = Index::of_entry(|entry| {
    // A Service that cannot be decoded is indexed if its status lists addresses.
    let is_relevant = entry.decode::<Service>().map_or_else(
        |_| !addresses_in_json(entry).is_empty(),
        |service| balancer::is_balanced(&service) || status::is_managed(&service),
    );
    Vec::from_iter(is_relevant.then(String::new))
});

/// Assigns addresses to the Services that this controller is responsible for. From the other
/// Services, `status::release` removes this controller's condition and finalizer.
fn reconcile(
    cluster: &Cluster,
    _: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let (settings, now) = (context.settings, context.now);
    let metallb_has_pool = metallb::has_pool(cluster);
    let mut plan = Plan::nothing();
    let mut writes = Vec::new();
    let mut requests = Vec::new();
    // The addresses that the pools must not hand out.
    let mut taken_addresses = Vec::new();
    for entry in cluster.lookup(&RELEVANT, None, "") {
        let Ok(service) = entry.decode::<Service>() else {
            taken_addresses.extend(addresses_in_json(entry));
            continue;
        };
        let class = (service.spec.as_ref()).and_then(|spec| spec.load_balancer_class.as_deref());
        let is_ours = is_ours_to_serve(entry, &service, class, metallb_has_pool);
        let wants_address =
            balancer::is_balanced(&service) && service.metadata.deletion_timestamp.is_none();
        let is_enabled = settings.load_balancer.is_some();
        if is_ours && wants_address && is_enabled {
            requests.push(Request::new(cluster, service));
        } else {
            taken_addresses.extend(balancer::addresses(&service));
            let mut actions = status::release(&service, metallb_has_pool);
            let is_left_to_metallb =
                metallb_has_pool && class.is_none() && wants_address && is_enabled;
            if is_left_to_metallb {
                actions.extend(status::left_to_metallb_event(&service, now));
            }
            writes.push((name_of(&*service), actions));
        }
    }
    if !requests.is_empty() {
        writes.extend(serve(
            cluster,
            context,
            requests,
            taken_addresses,
            &mut plan,
        ));
    }
    add_writes(&mut plan, writes, context);
    Ok(plan)
}

/// Whether this controller is responsible for a Service whose `loadBalancerClass` is `class`.
///
/// ```text
/// class     addresses are from   responsible
/// ours      anyone               yes
/// another   anyone               no
/// none      MetalLB              only while MetalLB has no pool
/// none      another controller   no
/// none      this controller      yes
/// none      nobody yet           only while MetalLB has no pool
/// ```
fn is_ours_to_serve(
    entry: &Entry,
    service: &Service,
    class: Option<&str>,
    metallb_has_pool: bool,
) -> bool {
    if let Some(class) = class {
        return class == CLASS;
    }
    if status::is_assigned_by_metallb(service) && !metallb::has_third_party_addresses(entry) {
        return !metallb_has_pool;
    }
    if status::is_foreign(service) {
        return false;
    }
    // A Service has a `Mode` (nodes or pool) if this controller already serves it.
    !metallb_has_pool || Mode::of(service).is_some()
}

/// Assigns addresses to the requests, the oldest Service first, and returns the writes that publish
/// the outcomes. If a Service needs a later reconcile, that is added to `plan`.
fn serve(
    cluster: &Cluster,
    context: &ReconcileContext<'_>,
    mut requests: Vec<Request>,
    mut taken_addresses: Vec<IpAddr>,
    plan: &mut Plan,
) -> Vec<(ObjectName, Vec<Action>)> {
    let (settings, now) = (context.settings, context.now);
    let Some(config) = settings.load_balancer.as_ref() else {
        return Vec::new();
    };
    requests.sort_by_key(|request| request.service.metadata.creation_timestamp.clone());
    let nodes = cluster.view::<Summaries<NodeNetwork>>();
    let nodes = Vec::from_iter(nodes.values());
    // Ports 80 and 443 are reserved if the Ingress proxy serves anything, or has its own
    // LoadBalancer Service.
    let serves_ingresses = settings.ingress && ingress::our_ingresses(cluster).next().is_some();
    let has_ingress = serves_ingresses
        || requests
            .iter()
            .any(|request| ingress_address::is_own(&request.service));
    let servers = settings.api.iter().flat_map(|api| (api.servers)());
    taken_addresses.extend(servers.map(|server| server.address.ip()));
    let (from_pool, from_nodes): (Vec<_>, Vec<_>) = requests
        .iter()
        .partition(|request| pool::serves(config, &nodes, request));
    for request in &from_nodes {
        taken_addresses.extend(balancer::addresses(&request.service));
    }
    // Each `assign` returns one outcome for each request, in order.
    let pool_outcomes = pool::assign(config, &nodes, taken_addresses, &from_pool);
    let node_outcomes = on_nodes::assign(config, &nodes, has_ingress, &from_nodes);
    let outcomes = pool_outcomes.into_iter().chain(node_outcomes);

    let crd = CustomResourceDefinition::resource_type().key("", metallb::POOL_CRD);
    let is_metallb_installed = cluster.entry(&crd).is_some();
    let mut writes = Vec::new();
    for (request, mut outcome) in from_pool.iter().chain(&from_nodes).zip(outcomes) {
        // When the Ingress proxy takes over a port of the Service, the port stays exclusive for a
        // few seconds. Reconcile again when that time is over.
        if let Some(at) = on_nodes::hand_over(request, &mut outcome, now) {
            plan.again(at);
        }
        // If another controller keeps clearing the addresses, they are restored only at intervals.
        // MetalLB does that even without a pool, so its CRD is what counts here.
        let rewrite_at = status::earliest_rewrite(&request.service, &outcome, is_metallb_installed);
        if let Some(at) = rewrite_at.filter(|at| *at > now) {
            plan.again(at);
            continue;
        }
        let actions = status::publish(&request.service, &outcome, now);
        writes.push((name_of(&*request.service), actions));
    }
    writes
}

/// Puts each Service's writes into the plan.
///
/// A failed write stops all writes after it, so one Service that a webhook rejects could block the
/// others. To prevent that, each Service's failures are counted, and the Services with the most
/// failures are written last. `context.last` has the outcomes of the previous reconcile, and
/// `counters` carries the counts from one reconcile to the next.
fn add_writes(
    plan: &mut Plan,
    mut writes: Vec<(ObjectName, Vec<Action>)>,
    context: &ReconcileContext<'_>,
) {
    let (last, now) = (context.last, context.now);
    writes.retain(|(_, actions)| !actions.is_empty());
    for (name, _) in &writes {
        let mut refusals = last.refused.iter();
        let has_just_failed = refusals
            .any(|(attempt, _)| attempt.target::<Service>(Verb::UpdateStatus) == Some(name));
        let name = name.to_string();
        let earlier_failures = last
            .counters
            .get(&name)
            .map_or(0, |attempts| attempts.times);
        let times = earlier_failures + u32::from(has_just_failed);
        if times > 0 {
            plan.counters.insert(name, Attempts { times, last: now });
        }
    }
    writes.sort_by_cached_key(|(name, _)| {
        plan.counters
            .get(&name.to_string())
            .map(|attempts| attempts.times)
    });
    plan.actions = writes
        .into_iter()
        .flat_map(|(_, actions)| actions)
        .collect();
}

/// The addresses in the status of a Service that cannot be decoded. The addresses stay reserved for
/// that Service.
fn addresses_in_json(service: &Entry) -> Vec<IpAddr> {
    let object: Value = serde_json::from_slice(&service.json).unwrap_or_default();
    let ingress = object["status"]["loadBalancer"]["ingress"].as_array();
    let listed = ingress.into_iter().flatten();
    listed
        .filter_map(|point| point["ip"].as_str()?.parse().ok())
        .collect()
}

/// Returns the controller's only work queue key if `wanted`.
fn enqueue_if(wanted: bool) -> Vec<ObjectName> {
    Vec::from_iter(wanted.then(|| ObjectName::cluster("load-balancers")))
}

fn if_relevant(changed: &Changed<'_>) -> Vec<ObjectName> {
    let mut services = entries_before_and_after(changed).into_iter().flatten();
    enqueue_if(services.any(|service| !RELEVANT.terms(service).is_empty()))
}

/// Enqueues when the endpoints of a Service with `externalTrafficPolicy: Local` change.
fn if_local_endpoints_changed(changed: &Changed<'_>) -> Vec<ObjectName> {
    let names = service_slices::services(changed, None);
    let mut services = names
        .iter()
        .filter_map(|name| changed.cluster.get::<Service>(name).ok()?);
    enqueue_if(
        services.any(|service| balancer::is_balanced(&service) && balancer::is_local(&service)),
    )
}

/// Enqueues when the first Ingress of the built-in class appears or the last disappears. Ports 80
/// and 443 of the nodes are reserved while any such Ingress exists.
///
/// The Ingresses cannot simply be counted: if `a` and `b` are created together, both changes may
/// see a count of two. So a change enqueues if no Ingress has a lower key than the changed one.
/// That holds for the creation of `a`, and also for the deletion of the last Ingress.
fn if_first_or_last_ingress(changed: &Changed<'_>) -> Vec<ObjectName> {
    let [before, after] = before_and_after::<Ingress>(changed).map(|ingress| {
        ingress.is_some_and(|ingress| caravel_ingress_rules::is_recorded_as_ours(&ingress))
    });
    let mut ingresses = ingress::our_ingresses(changed.cluster);
    enqueue_if(
        before != after
            && ingresses
                .next()
                .is_none_or(|lowest| lowest.key >= changed.entry.key),
    )
}
