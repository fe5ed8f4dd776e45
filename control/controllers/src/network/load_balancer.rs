//! The leader's part of the built-in load balancer: gives LoadBalancer Services the nodes' addresses, or one from a pool.
//!
//! One key for all Services, so that no address or port is given to two. A Service whose status another controller writes is left
//! to that controller. Events and the finalizer follow upstream's service controller in `k8s.io/cloud-provider`.

mod on_nodes;
mod pool;
mod request;
mod status;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use caravel_api::{Kind, ObjectName, time};
use caravel_net::balancer::{self, CLASS};
use caravel_net::{Family, node};
use caravel_store::{Entry, Undecodable};
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;

use crate::action::{Plan, Tried, name_of};
use crate::cluster::Cluster;
use crate::controller::{Changed, Controller, ReconcileContext, on};
use crate::outcomes::Verb;
use request::{Request, SERVICE_NAME};

pub const CONTROLLER: Controller = Controller {
    name: "load-balancer",
    identity: status::IDENTITY,
    workers: 1,
    wakes: &[
        on::<Service>(|changed| wake(versions(changed).any(|it| is_relevant(&it)))),
        on::<Node>(if_node_differs),
        on::<EndpointSlice>(if_local),
        on::<Ingress>(|_| wake(true)),
        on::<CustomResourceDefinition>(|changed| wake(changed.meta().name == METALLB)),
    ],
    reconcile,
};

/// MetalLB clears every address that is not of its own pools.
const METALLB: &str = "ipaddresspools.metallb.io";

fn wake(wanted: bool) -> Vec<ObjectName> {
    Vec::from_iter(wanted.then(|| ObjectName::cluster("load-balancers")))
}

fn versions<'a>(changed: &Changed<'a>) -> impl Iterator<Item = Arc<Service>> + use<'a> {
    let entries = std::iter::once(changed.entry).chain(changed.previous);
    entries.filter_map(|entry| entry.decode().ok())
}

fn is_relevant(service: &Service) -> bool {
    balancer::is_balanced(service) || status::is_managed(service)
}

fn if_node_differs(changed: &Changed<'_>) -> Vec<ObjectName> {
    let facts = |entry: &Arc<Entry>| {
        let it = entry.decode::<Node>().ok()?;
        let addresses = Family::BOTH.map(|family| node::public_address(&it, family));
        let is_usable = node::is_ready(&it) && !node::is_excluded(&it);
        Some((is_usable, addresses, node::ports_in_use(&it)))
    };
    wake(changed.deleted || changed.previous.and_then(facts) != facts(changed.entry))
}

fn if_local(changed: &Changed<'_>) -> Vec<ObjectName> {
    let meta = changed.meta();
    let name =
        (meta.labels.get(SERVICE_NAME)).map(|it| ObjectName::new(meta.namespace.clone(), it));
    let service = name.and_then(|name| changed.cluster.get::<Service>(&name).ok()?);
    wake(service.is_some_and(|it| balancer::is_balanced(&it) && balancer::is_local(&it)))
}

fn reconcile(
    cluster: &Cluster,
    _: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let (settings, now) = (context.settings, context.now);
    let metallb = CustomResourceDefinition::row().key("", METALLB);
    let has_metallb = cluster.entry(&metallb).is_some();
    let (mut plan, mut writes, mut requests) = (Plan::nothing(), Vec::new(), Vec::new());
    let mut foreign = Vec::new();
    for service in cluster.all::<Service>(None) {
        let service = service?;
        if !is_relevant(&service) {
            continue;
        }
        let class = (service.spec.as_ref()).and_then(|it| it.load_balancer_class.as_deref());
        let is_ours = match class {
            Some(class) => class == CLASS,
            None => !has_metallb && !status::is_foreign(&service),
        };
        let is_wanted =
            balancer::is_balanced(&service) && service.metadata.deletion_timestamp.is_none();
        if !is_ours || !is_wanted || settings.load_balancer.is_none() {
            foreign.extend(balancer::addresses(&service));
            let mut actions = status::release(&service);
            if has_metallb && class.is_none() && is_wanted && settings.load_balancer.is_some() {
                actions.extend(status::left_to_metallb(&service, now));
            }
            writes.push((name_of(&*service), actions));
        } else if let Some(at) = status::contested_until(&service).filter(|at| *at > now) {
            plan.again(time::after(at, 1));
        } else {
            requests.push(Request::new(cluster, service)?);
        }
    }
    if let Some(config) = settings
        .load_balancer
        .as_ref()
        .filter(|_| !requests.is_empty())
    {
        requests.sort_by_key(|it| it.service.metadata.creation_timestamp.clone());
        let nodes = cluster.all::<Node>(None).collect::<Result<Vec<_>, _>>()?;
        let mut ingresses = cluster.all::<Ingress>(None).flatten();
        let has_ingress =
            settings.ingress && ingresses.any(|it| caravel_ingress_rules::is_ours(&it));
        let servers = settings.api.iter().flat_map(|api| (api.servers)());
        foreign.extend(servers.map(|it| it.address.ip()));
        let (from_pool, others): (Vec<_>, Vec<_>) =
            (requests.iter()).partition(|it| pool::serves(config, &nodes, it));
        foreign.extend(
            others
                .iter()
                .flat_map(|it| balancer::addresses(&it.service)),
        );
        let assigned = pool::assign(config, &nodes, foreign, &from_pool)
            .into_iter()
            .chain(on_nodes::assign(config, &nodes, has_ingress, &others));
        for (request, outcome) in from_pool.iter().chain(&others).zip(assigned) {
            let actions = status::publish(&request.service, &outcome, now);
            writes.push((name_of(&*request.service), actions));
        }
    }
    // A refused write ends the plan, so a Service that a webhook protects must not come before the others.
    writes.retain(|(_, actions)| !actions.is_empty());
    for (name, _) in &writes {
        let last = context.last;
        let refusals = last.refused.iter();
        let refused = refusals
            .filter(|(attempt, _)| attempt.target::<Service>(Verb::UpdateStatus) == Some(name))
            .count();
        let name = name.to_string();
        let times = last.tried.get(&name).map_or(0, |it| it.times) + u32::from(refused > 0);
        (plan.tried).extend((times > 0).then_some((name, Tried { times, last: now })));
    }
    writes.sort_by_cached_key(|(name, _)| plan.tried.get(&name.to_string()).map(|it| it.times));
    plan.actions = writes.into_iter().flat_map(|it| it.1).collect();
    Ok(plan)
}
