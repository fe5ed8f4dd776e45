//! Mirrors the Endpoints of a Service without a selector into EndpointSlices, because nodes read
//! only EndpointSlices.
//!
//! Follows `pkg/controller/endpointslicemirroring`: at most 1000 addresses of a subset are
//! mirrored, and Endpoints with the label `skip-mirror` are skipped. The controller never changes
//! slices that have another `managed-by` label.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use caravel_api::{ObjectMetaExt, ObjectName};
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::{EndpointAddress, EndpointSubset, Endpoints, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, on};
use crate::engine::writes::action::{Action, Plan};
use crate::engine::writes::deferred::BURST;
use crate::network::discovery::service_slices;
use crate::query::summary::before_and_after;

pub const CONTROLLER: Controller = Controller {
    name: "endpointslice-mirroring",
    identity: "endpointslicemirroring-controller",
    workers: 2,
    wakes: &[
        on::<Endpoints>(of_endpoints),
        on::<Service>(of_service),
        on::<EndpointSlice>(|changed| service_slices::services(changed, Some(MANAGER))),
    ],
    reconcile,
};

const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
const SKIP: &str = "endpointslice.kubernetes.io/skip-mirror";
/// An Endpoints object with this annotation is a leader election lock, and is not mirrored.
const LEADER: &str = "control-plane.alpha.kubernetes.io/leader";
const MAX_ADDRESSES: usize = 1000;

/// Whether the Service has no selector. Release 0.3.0 created the Service `kube-dns` without one.
/// That Service still selects CoreDNS's pods, so it counts as having a selector.
fn has_no_selector(service: &Service) -> bool {
    let selector = service
        .spec
        .as_ref()
        .and_then(|spec| spec.selector.as_ref());
    selector.is_none_or(BTreeMap::is_empty) && !super::cluster_dns::is_selected_by(service)
}

/// Enqueues changed Endpoints if their Service exists and has no selector.
fn of_endpoints(changed: &Changed<'_>) -> Vec<ObjectName> {
    let service = changed
        .cluster
        .get::<Service>(&changed.name())
        .ok()
        .flatten();
    let is_mirrored = service.is_some_and(|service| has_no_selector(&service));
    Vec::from_iter(is_mirrored.then(|| changed.name()))
}

/// Enqueues a Service that starts or stops needing mirrored slices.
fn of_service(changed: &Changed<'_>) -> Vec<ObjectName> {
    let [was_mirrored, is_mirrored] = before_and_after::<Service>(changed)
        .map(|service| service.is_some_and(|service| has_no_selector(&service)));
    Vec::from_iter((was_mirrored != is_mirrored).then(|| changed.name()))
}

/// Builds the wanted slices, and pairs each existing slice with a wanted one of the same *shape*,
/// which is its address type and its ports. An existing slice is updated if it differs from its
/// partner, and deleted if it has none. The remaining wanted slices are created.
fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    _: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let endpoints = cluster
        .get::<Endpoints>(key)?
        .filter(|endpoints| should_mirror(&endpoints.metadata));
    let service = cluster.get::<Service>(key)?;
    let is_selectorless = service.is_some_and(|service| has_no_selector(&service));
    // `wanted` stays empty if nothing is to be mirrored, so that all existing slices are deleted.
    let mut wanted: BTreeMap<Shape, VecDeque<EndpointSlice>> = BTreeMap::new();
    if is_selectorless && let Some(endpoints) = &endpoints {
        for slice in wanted_slices(endpoints) {
            wanted.entry(shape(&slice)).or_default().push_back(slice);
        }
    }
    // To save memory, all updates share one copy of the labels. `update_later` builds each updated
    // slice only when it is written.
    let labels = Arc::new(endpoints.as_deref().map(slice_labels));
    let mut plan = Plan::nothing();
    for existing in service_slices::managed(cluster, key, MANAGER) {
        let same_shape = wanted.get_mut(&shape(&existing));
        let Some(partner) = same_shape.and_then(VecDeque::pop_front) else {
            plan.push(Action::delete(&*existing));
            continue;
        };
        let has_same_endpoints = partner.endpoints.as_deref().unwrap_or_default()
            == existing.endpoints.as_deref().unwrap_or_default();
        if has_same_endpoints && existing.metadata.labels == *labels {
            continue;
        }
        let labels = labels.clone();
        plan.push(Action::update_later(existing.clone(), move |slice| {
            slice.endpoints.clone_from(&partner.endpoints);
            slice.metadata.labels.clone_from(&*labels);
        }));
    }
    let missing = wanted.into_values().flatten();
    if let Some(endpoints) = &endpoints {
        // One reconcile creates at most `BURST` slices.
        plan.actions.extend(
            missing
                .take(BURST)
                .map(|slice| create(endpoints.clone(), slice)),
        );
    }
    Ok(plan)
}

fn should_mirror(metadata: &ObjectMeta) -> bool {
    let skipped = metadata
        .labels
        .as_ref()
        .and_then(|labels| labels.get(SKIP))
        .is_some_and(|skip| skip == "true");
    let leader = metadata
        .annotations
        .as_ref()
        .is_some_and(|annotations| annotations.contains_key(LEADER));
    !skipped && !leader && metadata.deletion_timestamp.is_none()
}

/// The fields by which a wanted slice is matched to an existing one: the address type, and each
/// port's name, number, protocol and application protocol.
type Shape = (String, Vec<[Option<String>; 4]>);

fn shape(slice: &EndpointSlice) -> Shape {
    let ports = slice.ports.iter().flatten().cloned().map(|port| {
        let number = port.port.map(|number| number.to_string());
        [port.name, number, port.protocol, port.app_protocol]
    });
    (slice.address_type.clone(), ports.collect())
}

/// Returns an action that builds the slice only when the action is executed. Every slice gets a
/// copy of all labels of the Endpoints, which could take much memory if all slices were built at
/// once.
fn create(endpoints: Arc<Endpoints>, slice: EndpointSlice) -> Action {
    Action::create_later(move || {
        let labels = slice_labels(&endpoints);
        Action::create(&EndpointSlice {
            metadata: service_slices::metadata(&*endpoints, labels),
            ..slice.clone()
        })
    })
}

/// The labels of every slice that mirrors `endpoints`.
fn slice_labels(endpoints: &Endpoints) -> BTreeMap<String, String> {
    let inherited = endpoints.metadata.labels.clone().unwrap_or_default();
    service_slices::labels(inherited, endpoints.metadata.name(), MANAGER)
}

/// Builds a slice, without metadata, for each subset and IP family.
fn wanted_slices(endpoints: &Endpoints) -> Vec<EndpointSlice> {
    let mut slices = Vec::new();
    for subset in endpoints.subsets.iter().flatten() {
        for (family, addresses) in addresses_by_family(subset) {
            slices.push(EndpointSlice {
                address_type: family.to_owned(),
                metadata: ObjectMeta::default(),
                endpoints: Some(addresses),
                ports: Some(subset.ports.iter().flatten().map(slice_port).collect()),
            });
        }
    }
    slices
}

fn addresses_by_family(subset: &EndpointSubset) -> BTreeMap<&'static str, Vec<Endpoint>> {
    let ready = subset
        .addresses
        .iter()
        .flatten()
        .map(|address| (address, true));
    let unready = subset
        .not_ready_addresses
        .iter()
        .flatten()
        .map(|address| (address, false));
    let mut by_family: BTreeMap<&'static str, Vec<Endpoint>> = BTreeMap::new();
    for (address, ready) in ready.chain(unready).take(MAX_ADDRESSES) {
        let family = match address.ip.parse() {
            Ok(IpAddr::V4(_)) => "IPv4",
            Ok(IpAddr::V6(_)) => "IPv6",
            Err(_) => continue,
        };
        by_family
            .entry(family)
            .or_default()
            .push(endpoint(address, ready));
    }
    by_family
}

fn endpoint(address: &EndpointAddress, ready: bool) -> Endpoint {
    Endpoint {
        addresses: vec![address.ip.clone()],
        conditions: Some(EndpointConditions {
            ready: Some(ready),
            ..EndpointConditions::default()
        }),
        hostname: address.hostname.clone(),
        node_name: address.node_name.clone(),
        target_ref: address.target_ref.clone(),
        ..Endpoint::default()
    }
}

fn slice_port(port: &k8s_openapi::api::core::v1::EndpointPort) -> EndpointPort {
    EndpointPort {
        app_protocol: port.app_protocol.clone(),
        name: Some(port.name.clone().unwrap_or_default()),
        port: Some(port.port),
        protocol: Some(port.protocol.clone().unwrap_or_else(|| "TCP".to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::plan;

    #[tokio::test]
    async fn manually_managed_endpoints_become_slices() {
        let service = |spec: &str| {
            format!(
                "{{apiVersion: v1, kind: Service, metadata: {{name: db, namespace: a, uid: s}}, spec: {{{spec}}}}}"
            )
        };
        let endpoints = |meta: &str| {
            format!(
                "{{apiVersion: v1, kind: Endpoints, metadata: {{name: db, namespace: a, uid: e{meta}}}, subsets: [{{addresses: [{{ip: 192.0.2.7}}], ports: [{{port: 5432}}]}}]}}"
            )
        };
        let slice = |ip: &str| {
            format!("{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {{name: x, namespace: a, uid: x, labels: {{kubernetes.io/service-name: db, endpointslice.kubernetes.io/managed-by: endpointslicemirroring-controller.k8s.io}}}},
            addressType: IPv4, ports: [{{name: '', port: 5432, protocol: TCP}}], endpoints: [{{addresses: [{ip}], conditions: {{ready: true}}}}]}}")
        };
        for (label, objects, expected) in [
            (
                "without a selector",
                vec![service(""), endpoints("")],
                "create endpointslice a/db-*\n",
            ),
            (
                "with a selector",
                vec![service("selector: {app: db}"), endpoints("")],
                "",
            ),
            (
                "with the label skip-mirror",
                vec![
                    service(""),
                    endpoints(", labels: {endpointslice.kubernetes.io/skip-mirror: 'true'}"),
                ],
                "",
            ),
            (
                "up to date",
                vec![service(""), endpoints(""), slice("192.0.2.7")],
                "",
            ),
            (
                "another address",
                vec![service(""), endpoints(""), slice("192.0.2.8")],
                "update endpointslice a/x\n",
            ),
            (
                "a new label",
                vec![
                    service(""),
                    endpoints(", labels: {tier: db}"),
                    slice("192.0.2.7"),
                ],
                "update endpointslice a/x\n",
            ),
            (
                "no Service",
                vec![endpoints(""), slice("192.0.2.7")],
                "delete endpointslice a/x\n",
            ),
        ] {
            assert_eq!(
                plan(&super::CONTROLLER, "a/db", &objects).await,
                expected,
                "{label}"
            );
        }
    }
}
