//! Maintains the Endpoints object of each Service with a selector, for clients that do not read EndpointSlices.
//!
//! Follows `pkg/controller/endpoint/endpoints_controller.go`: terminating pods are removed at once, and at most 1000
//! addresses are listed.
//!
//! Endpoints without a Service are deleted only if their Service has existed (`is_left_over`).

use std::collections::BTreeMap;

use caravel_api::ObjectName;
use caravel_api::storage::annotation;
use caravel_net::balancer::families;
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::{
    EndpointAddress, EndpointPort, EndpointSubset, Endpoints, Node, Pod, Service,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, itself, on};
use crate::engine::writes::action::{Action, Plan};
use crate::network::discovery::backends::{self, Backend, Port};

pub const CONTROLLER: Controller = Controller {
    name: "endpoints",
    identity: "endpoint-controller",
    workers: 5,
    // Each handler returns the keys to enqueue when an object of that kind changes.
    wakes: &[
        on::<Service>(itself),
        on::<Pod>(backends::of_pod),
        on::<Node>(super::cluster_dns::of_node),
        on::<Endpoints>(if_managed),
    ],
    reconcile,
};

const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
const MANAGER: &str = "endpoint-controller";
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
const LEADER: &str = "control-plane.alpha.kubernetes.io/leader";
const MAX_ADDRESSES: usize = 1000;
/// A flag that says that this leader has seen the Service. It is kept as a timer: a name in
/// `plan.running_timers` appears in `context.last.timer_elapsed` of the key's next reconcile.
const SERVICE_SEEN: &str = "service deletion";

/// Enqueues changed Endpoints only if this controller manages them. Otherwise it could delete
/// Endpoints that a user has created ahead of their Service.
fn if_managed(changed: &Changed<'_>) -> Vec<ObjectName> {
    let name = changed.name();
    let manager = changed.meta().labels.get(MANAGED_BY);
    let has_selector = || {
        let service = changed.cluster.get::<Service>(&name).ok().flatten();
        service.is_some_and(|service| backends::selector(&service).is_some())
    };
    let is_managed = changed.deleted || manager.is_some_and(|by| by == MANAGER) || has_selector();
    Vec::from_iter(is_managed.then_some(name))
}

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let old = cluster.get::<Endpoints>(key)?;
    let service = cluster.get::<Service>(key)?;
    let mut plan = Plan::nothing();
    let Some(service) = service else {
        if let Some(old) = old.filter(|old| is_left_over(old, context)) {
            plan.push(Action::delete(&*old));
            // Keep the flag, so that a failed deletion is retried.
            plan.running_timers.insert(SERVICE_SEEN.to_owned());
        }
        return Ok(plan);
    };
    plan.running_timers.insert(SERVICE_SEEN.to_owned());
    let Some(selector) = backends::selector(&service) else {
        return Ok(plan);
    };
    // An Endpoints object lists only the addresses of the Service's primary IP family.
    let mut found = backends::find(cluster, &service, &selector, families(&service)[0]);
    let mut ports = service.spec.iter().flat_map(|spec| &spec.ports).flatten();
    if ports.next().is_some() {
        // Omit the pods that have none of the Service's target ports.
        found.retain(|backend| !backend.ports.is_empty());
    }
    let (subsets, truncated) = subsets(found, backends::publishes_unready(&service));
    let mut labels = backends::labels(&service);
    labels.insert(MANAGED_BY.to_owned(), MANAGER.to_owned());
    let mut new = old.as_deref().cloned().unwrap_or_else(|| Endpoints {
        metadata: ObjectMeta {
            name: Some(key.name.clone()),
            namespace: Some(key.namespace.clone()),
            ..ObjectMeta::default()
        },
        ..Endpoints::default()
    });
    new.metadata.labels = Some(labels);
    let annotations = new.metadata.annotations.get_or_insert_default();
    annotations.remove(OVER_CAPACITY);
    if truncated {
        annotations.insert(OVER_CAPACITY.to_owned(), "truncated".to_owned());
    }
    new.metadata.annotations = new
        .metadata
        .annotations
        .filter(|annotations| !annotations.is_empty());
    new.subsets = Some(subsets).filter(|subsets| !subsets.is_empty());
    match old {
        None => plan.push(Action::create(&new)),
        Some(old) if *old != new => plan.push(Action::update(&new)),
        Some(_) => {}
    }
    Ok(plan)
}

/// Whether Endpoints without a Service are left over from a deleted Service. That is assumed if
/// this leader has seen the Service, or if the Endpoints were created before this server became the
/// leader.
///
/// Other Endpoints must be kept: a restore creates them before their Service, and older clients use
/// them for leader election.
fn is_left_over(endpoints: &Endpoints, context: &ReconcileContext<'_>) -> bool {
    let created = endpoints.metadata.creation_timestamp.as_ref();
    let predates_leader = created.is_none_or(|created| created.0 < context.leader_since);
    (predates_leader || context.last.timer_elapsed.contains_key(SERVICE_SEEN))
        && annotation(&endpoints.metadata, LEADER).is_none()
}

/// Groups addresses into subsets by their ports. Also returns whether the list was truncated.
fn subsets(backends: Vec<Backend>, publish_unready: bool) -> (Vec<EndpointSubset>, bool) {
    let mut by_ports: BTreeMap<Vec<Port>, (Vec<EndpointAddress>, Vec<EndpointAddress>)> =
        BTreeMap::new();
    let mut all: Vec<Backend> = backends
        .into_iter()
        .filter(|backend| publish_unready || !backend.terminating)
        .collect();
    // Ready addresses sort first, so that truncation keeps them.
    all.sort_by(|a, b| (!a.ready, &a.ip).cmp(&(!b.ready, &b.ip)));
    let truncated = all.len() > MAX_ADDRESSES;
    all.truncate(MAX_ADDRESSES);
    for backend in all {
        let address = EndpointAddress {
            hostname: backend.hostname,
            ip: backend.ip,
            node_name: backend.node,
            target_ref: Some(backend.target),
        };
        let (ready, unready) = by_ports.entry(backend.ports.to_vec()).or_default();
        if backend.ready || publish_unready {
            ready.push(address)
        } else {
            unready.push(address)
        }
    }
    let non_empty =
        |addresses: Vec<EndpointAddress>| Some(addresses).filter(|addresses| !addresses.is_empty());
    let subsets = by_ports
        .into_iter()
        .map(|(ports, (ready, unready))| EndpointSubset {
            addresses: non_empty(ready),
            not_ready_addresses: non_empty(unready),
            ports: Some(ports.into_iter().map(endpoint_port).collect::<Vec<_>>())
                .filter(|ports| !ports.is_empty()),
        });
    (subsets.collect(), truncated)
}

fn endpoint_port(port: Port) -> EndpointPort {
    EndpointPort {
        app_protocol: port.app_protocol,
        name: Some(port.name).filter(|name| !name.is_empty()),
        port: port.port,
        protocol: Some(port.protocol),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{NOW, cluster, decide, decide_deferred};
    use crate::{Outcomes, Settings};

    #[tokio::test]
    async fn endpoints_are_deleted_only_after_their_service() {
        let service = "{apiVersion: v1, kind: Service, metadata: {name: db, namespace: a}}";
        for (label, created, annotation, had_service, is_deleted) in [
            ("restored before the Service", NOW, "a", false, false),
            ("the Service was deleted", NOW, "a", true, true),
            (
                "created under an earlier leader",
                "2020-01-01T00:00:00Z",
                "a",
                false,
                true,
            ),
            ("used for leader election", NOW, LEADER, true, false),
        ] {
            let endpoints = format!(
                "{{apiVersion: v1, kind: Endpoints, metadata: {{name: db, namespace: a, creationTimestamp: '{created}', annotations: {{{annotation}: x}}}}}}"
            );
            let settings = &Settings::default();
            // The first reconcile sees only the Service, if any. The second sees only the
            // Endpoints, and gets the first one's timers.
            let before = cluster(had_service.then_some(service).as_slice())
                .await
                .0
                .snapshot();
            let mut last = Outcomes::default();
            for what in decide(&CONTROLLER, &before, "a/db", settings).running_timers {
                last.timer_elapsed.entry(what).or_default();
            }
            let after = cluster(&[endpoints]).await.0.snapshot();
            let plan = decide_deferred(0, &last, &CONTROLLER, &after, "a/db", settings);
            assert_eq!(
                plan.to_string().starts_with("delete"),
                is_deleted,
                "{label}"
            );
        }
    }
}
