//! Maintains the EndpointSlices of each Service with a selector. A slice has at most 100
//! endpoints, and endpoints move between slices as little as possible.
//!
//! Follows `k8s.io/endpointslice/reconciler.go`: terminating pods stay listed and are marked as
//! such, and a Service without pods has one empty slice. This controller never changes the slices
//! of other managers.

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::storage::annotation;
use caravel_api::{Kind, ObjectMetaExt, ObjectName};
use caravel_net::{Family, SCALE_TO_ZERO, balancer};
use caravel_store::Undecodable;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::{
    Endpoint, EndpointConditions, EndpointHints, EndpointPort, EndpointSlice, ForNode, ForZone,
};

use crate::autoscaling::sleep;
use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, itself, on};
use crate::engine::writes::action::{Action, Plan};
use crate::network::discovery::backends::{self, Backend, Port};
use crate::network::discovery::service_slices;
use crate::query::summary::entries_before_and_after;

pub const CONTROLLER: Controller = Controller {
    name: "endpointslice",
    identity: "endpointslice-controller",
    // More workers than the workload controllers have: after a failure, routing traffic matters
    // more than their statuses.
    workers: 32,
    // Each entry watches one kind, and maps a changed object to the Services to reconcile.
    wakes: &[
        on::<Service>(itself),
        on::<Pod>(backends::of_pod),
        on::<Node>(super::cluster_dns::of_node),
        on::<Node>(if_node_differs),
        on::<HorizontalPodAutoscaler>(sleep::changed_services),
        on::<EndpointSlice>(|changed| service_slices::services(changed, Some(MANAGER))),
    ],
    reconcile,
};

const MANAGER: &str = "endpointslice-controller.k8s.io";
const MAX_ENDPOINTS: usize = 100;
const ZONE: &str = "topology.kubernetes.io/zone";

/// If a node was created or deleted, or its zone has changed, returns the Services with an endpoint
/// on it.
fn if_node_differs(changed: &Changed<'_>) -> Vec<ObjectName> {
    let [before, after] =
        entries_before_and_after(changed).map(|node| Some(node?.meta.labels.get(ZONE)));
    if before == after {
        return Vec::new();
    }
    let pods = crate::node::pods_on(changed.cluster, &changed.meta().name);
    pods.flat_map(|pod| backends::selecting(changed.cluster, &pod.meta))
        .chain(super::cluster_dns::services(changed.cluster))
        .collect()
}

/// For each IP family of the Service, builds the wanted endpoints, grouped by their ports, and has
/// [`arrange`] distribute them over that family's slices.
fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    _: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    // The garbage collector deletes the slices of a deleted Service, which owned them.
    let Some(service) = cluster.get::<Service>(key)? else {
        return Ok(Plan::nothing());
    };
    let Some(selector) = backends::selector(&service) else {
        return Ok(Plan::nothing());
    };
    let mut existing = service_slices::managed(cluster, key, MANAGER);
    let publish_unready = backends::publishes_unready(&service);
    let distribution =
        (service.spec.as_ref()).and_then(|spec| spec.traffic_distribution.as_deref());
    // If an autoscaler can scale the Service's pods to zero, an annotation on the slices tells the
    // Ingress proxies whether to hold requests until a pod is running.
    let scale_to_zero = sleep::state_of(cluster, key);
    let mut actions = Vec::new();
    for family in balancer::families(&service) {
        let mut wanted: BTreeMap<Vec<Port>, Vec<Endpoint>> = BTreeMap::new();
        for backend in backends::find(cluster, &service, &selector, family) {
            let (is_node_deleted, zone) = match backend.node.as_deref() {
                None => (false, None),
                Some(name) => match cluster.entry(&Node::resource_type().key("", name)) {
                    Some(node) => (false, node.meta.labels.get(ZONE).cloned()),
                    None => (true, None),
                },
            };
            // Skip a pod whose Node was deleted. Such a pod remains until the pod garbage collector
            // removes it.
            if is_node_deleted && !publish_unready {
                continue;
            }
            let ports = backend.ports.to_vec();
            let mut endpoint = endpoint_of(backend, publish_unready, zone);
            endpoint.hints = distribution.and_then(|distribution| hints(&endpoint, distribution));
            wanted.entry(ports).or_default().push(endpoint);
        }
        let owned_of_family = existing.extract_if(.., |slice| {
            slice.address_type == family.name() && belongs_to(slice, &service)
        });
        actions.extend(arrange(
            &service,
            family,
            scale_to_zero,
            &Vec::from_iter(owned_of_family),
            wanted,
        ));
    }
    // The remaining slices have an IP family that the Service lacks, or are not owned by it.
    actions.extend(existing.iter().map(|slice| Action::delete(&**slice)));
    Ok(Plan::of(actions))
}

/// Whether the Service owns the slice. A slice that has lost its owner reference, as in a restore,
/// must be replaced, because nothing would delete it with the Service.
fn belongs_to(slice: &EndpointSlice, service: &Service) -> bool {
    let mut owners = slice.metadata.owner_references.iter().flatten();
    // A terminating Service may be orphaning its slices on purpose, so they all count as owned.
    service.metadata.deletion_timestamp.is_some()
        || owners.any(|owner| owner.uid == service.metadata.uid())
}

/// The topology hints, for third-party proxies. Caravel's own Service proxy reads
/// `trafficDistribution` instead.
fn hints(endpoint: &Endpoint, distribution: &str) -> Option<EndpointHints> {
    let node = (endpoint.node_name.clone()).filter(|_| distribution == "PreferSameNode");
    let hints = EndpointHints {
        for_nodes: node.map(|name| vec![ForNode { name }]),
        for_zones: endpoint.zone.clone().map(|name| vec![ForZone { name }]),
    };
    let is_ready = endpoint.conditions.as_ref()?.ready == Some(true);
    (is_ready && hints != EndpointHints::default()).then_some(hints)
}

fn endpoint_of(backend: Backend, publish_unready: bool, zone: Option<String>) -> Endpoint {
    Endpoint {
        addresses: vec![backend.ip],
        conditions: Some(EndpointConditions {
            ready: Some(publish_unready || (backend.ready && !backend.terminating)),
            serving: Some(backend.ready),
            terminating: Some(backend.terminating),
        }),
        hostname: backend.hostname,
        node_name: backend.node,
        target_ref: Some(backend.target),
        zone,
        ..Endpoint::default()
    }
}

/// Plans the writes that make the slices hold `wanted`. `scale_to_zero` is the value for the
/// slices' `SCALE_TO_ZERO` annotation.
///
/// All endpoints of a slice have the same ports, so steps 1 to 4 run once for each list of ports:
///
/// 1. An endpoint that is still wanted stays in its slice.
/// 2. New endpoints fill the free space of those slices.
/// 3. A slice that has changed is updated, and one that is left empty becomes *unused*.
/// 4. The endpoints that did not fit are split into chunks, each of which needs a slice.
/// 5. Each chunk takes over an unused slice, or gets a new one. Other unused slices are deleted.
///
/// ```text
/// existing   x has 100 endpoints, y has 90
/// change     5 endpoints of x are removed, and 20 endpoints are added
/// result     x gets 5 new endpoints, y gets 10, and a new slice gets the last 5
/// ```
fn arrange(
    service: &Arc<Service>,
    family: Family,
    scale_to_zero: Option<&'static str>,
    existing: &[Arc<EndpointSlice>],
    mut wanted: BTreeMap<Vec<Port>, Vec<Endpoint>>,
) -> Vec<Action> {
    // A Service without endpoints gets one empty slice, which has no ports.
    if wanted.is_empty() {
        wanted.insert(Vec::new(), Vec::new());
    }
    // Every slice gets all labels of the Service. To save memory, they are copied only when a slice
    // is written.
    let labels = Arc::new(slice_labels(service));
    // Every slice counts as unused until the loop below finds endpoints with its ports.
    let mut unused: Vec<&Arc<EndpointSlice>> = existing.iter().collect();
    let update =
        |slice: &Arc<EndpointSlice>, ports: Vec<EndpointPort>, endpoints: Vec<Endpoint>| {
            let labels = labels.clone();
            Action::update_later(slice.clone(), move |slice| {
                slice.metadata.labels = Some((*labels).clone());
                slice.ports = Some(ports.clone());
                slice.endpoints = Some(endpoints.clone());
                annotate(slice, scale_to_zero);
            })
        };
    let (mut needing_slice, mut updates) = (Vec::new(), Vec::new());
    for (ports, endpoints) in wanted {
        let ports: Vec<EndpointPort> = ports.into_iter().map(slice_port).collect();
        let (with_these_ports, others): (Vec<_>, Vec<_>) = unused
            .into_iter()
            .partition(|slice| slice.ports.as_deref().unwrap_or_default() == ports);
        unused = others;
        // Steps 1 and 2.
        let (new_contents, rest) = fill_slices(&with_these_ports, endpoints);
        // Step 3. A Service without endpoints keeps the first of these slices as its empty slice.
        let mut needs_empty_slice = rest.is_empty() && new_contents.iter().all(Vec::is_empty);
        for (slice, contents) in with_these_ports.into_iter().zip(new_contents) {
            if needs_empty_slice {
                needs_empty_slice = false;
            } else if contents.is_empty() {
                unused.push(slice);
                continue;
            }
            if slice.metadata.labels.as_ref() != Some(&*labels)
                || annotation(&slice.metadata, SCALE_TO_ZERO) != scale_to_zero
                || contents != slice.endpoints.as_deref().unwrap_or_default()
            {
                updates.push(update(slice, ports.clone(), contents));
            }
        }
        // Step 4. If the empty slice is still missing, an empty chunk requests it.
        let chunks: Vec<Vec<Endpoint>> = if needs_empty_slice {
            vec![Vec::new()]
        } else {
            rest.chunks(MAX_ENDPOINTS)
                .map(<[Endpoint]>::to_vec)
                .collect()
        };
        needing_slice.extend(chunks.into_iter().map(|chunk| (ports.clone(), chunk)));
    }
    let mut creates = Vec::new();
    for (ports, chunk) in needing_slice {
        // Step 5. Reusing a slice saves a write, and works even in a terminating namespace, which
        // refuses creates.
        if let Some(surplus) = unused.pop() {
            updates.push(update(surplus, ports, chunk));
        } else if service.metadata.deletion_timestamp.is_none() {
            // A terminating Service gets no new slice: the garbage collector may be deleting its
            // slices, and the Service's deletion may be waiting for all of them to be gone.
            let service = service.clone();
            creates.push(Action::create_later(move || {
                let mut slice = new_slice(&service, family, ports.clone(), chunk.clone());
                annotate(&mut slice, scale_to_zero);
                Action::create(&slice)
            }));
        }
    }
    let deletes = unused.into_iter().map(|slice| Action::delete(&**slice));
    // Creates come first, so that no endpoint is missing in between.
    creates.into_iter().chain(updates).chain(deletes).collect()
}

/// Distributes `endpoints` over `slices`. Returns the new contents of each slice, and the endpoints
/// that did not fit.
fn fill_slices(
    slices: &[&Arc<EndpointSlice>],
    endpoints: Vec<Endpoint>,
) -> (Vec<Vec<Endpoint>>, Vec<Endpoint>) {
    let mut unplaced: BTreeMap<String, Endpoint> = endpoints
        .into_iter()
        .map(|endpoint| (identity(&endpoint), endpoint))
        .collect();
    // An endpoint that is already in a slice stays there.
    let mut new_contents: Vec<Vec<Endpoint>> = Vec::new();
    for slice in slices {
        let old_endpoints = slice.endpoints.iter().flatten();
        let still_wanted = old_endpoints.filter_map(|old| unplaced.remove(&identity(old)));
        new_contents.push(still_wanted.collect());
    }
    // The other endpoints fill the free space.
    let mut unplaced = unplaced.into_values();
    for contents in &mut new_contents {
        let free = MAX_ENDPOINTS.saturating_sub(contents.len());
        contents.extend(unplaced.by_ref().take(free));
    }
    (new_contents, unplaced.collect())
}

fn annotate(slice: &mut EndpointSlice, scale_to_zero: Option<&str>) {
    let mut annotations = slice.metadata.annotations.take().unwrap_or_default();
    annotations.remove(SCALE_TO_ZERO);
    annotations.extend(scale_to_zero.map(|state| (SCALE_TO_ZERO.to_owned(), state.to_owned())));
    slice.metadata.annotations = (!annotations.is_empty()).then_some(annotations);
}

/// The key by which an endpoint is recognized in an existing slice: its target's UID and addresses.
fn identity(endpoint: &Endpoint) -> String {
    let target = endpoint
        .target_ref
        .as_ref()
        .and_then(|target| target.uid.clone())
        .unwrap_or_default();
    format!("{target} {}", endpoint.addresses.join(","))
}

fn slice_port(port: Port) -> EndpointPort {
    EndpointPort {
        app_protocol: port.app_protocol,
        name: Some(port.name),
        port: Some(port.port),
        protocol: Some(port.protocol),
    }
}

fn slice_labels(service: &Service) -> BTreeMap<String, String> {
    service_slices::labels(backends::labels(service), service.metadata.name(), MANAGER)
}

fn new_slice(
    service: &Service,
    family: Family,
    ports: Vec<EndpointPort>,
    endpoints: Vec<Endpoint>,
) -> EndpointSlice {
    EndpointSlice {
        address_type: family.to_string(),
        metadata: service_slices::metadata(service, slice_labels(service)),
        endpoints: Some(endpoints),
        ports: Some(ports),
    }
}

#[cfg(test)]
mod tests {
    use crate::engine::controller::ReconcileContext;
    use crate::network::discovery::endpoints;
    use crate::settings::Settings;
    use crate::testing::{cluster, decide, name, now, plan};

    const SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: web, namespace: a, uid: s1}
spec: {clusterIP: None, selector: {app: web}, ports: [{name: http, port: 80, targetPort: http}]}
---
{apiVersion: v1, kind: Node, metadata: {name: n}}
";
    fn pod(name: &str, ip: &str, ready: &str, extra: &str) -> String {
        format!(
            "
apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: a, uid: {name}, labels: {{app: web}}{extra}}}
spec: {{nodeName: n, containers: [{{name: c, ports: [{{name: http, containerPort: 8080}}]}}]}}
status: {{phase: Running, podIP: {ip}, conditions: [{{type: Ready, status: '{ready}'}}]}}
"
        )
    }

    #[tokio::test]
    async fn slices_and_endpoints_list_the_selected_pods() {
        let pods = [
            pod("p1", "10.0.0.1", "True", ""),
            pod("p2", "10.0.0.2", "False", ""),
            pod(
                "p3",
                "10.0.0.3",
                "True",
                ", deletionTimestamp: 2026-01-01T00:00:00Z",
            ),
        ];
        let objects: Vec<String> = std::iter::once(SERVICE.to_owned()).chain(pods).collect();
        let (store, _) = cluster(&objects).await;
        let created_object = |controller| {
            let plan = decide(controller, &store.snapshot(), "a/web", &Settings::default());
            let [crate::Action::Create { object, .. }] = plan.actions.as_slice() else {
                panic!("{plan}")
            };
            object.to_value()
        };
        let slice = created_object(&super::CONTROLLER);
        assert_eq!(
            slice["metadata"]["labels"]["service.kubernetes.io/headless"],
            ""
        );
        assert_eq!(slice["ports"][0]["port"], 8080);
        let conditions: Vec<String> = slice["endpoints"]
            .as_array()
            .unwrap()
            .iter()
            .map(|endpoint| format!("{} {}", endpoint["addresses"][0], endpoint["conditions"]))
            .collect();
        assert_eq!(
            conditions,
            [
                r#""10.0.0.1" {"ready":true,"serving":true,"terminating":false}"#,
                r#""10.0.0.2" {"ready":false,"serving":false,"terminating":false}"#,
                r#""10.0.0.3" {"ready":false,"serving":true,"terminating":true}"#,
            ]
        );
        let endpoints = created_object(&endpoints::CONTROLLER);
        assert_eq!(
            endpoints["subsets"][0]["addresses"]
                .as_array()
                .unwrap()
                .len(),
            1
        );
        assert_eq!(
            endpoints["subsets"][0]["notReadyAddresses"][0]["ip"],
            "10.0.0.2"
        );
    }

    #[tokio::test]
    async fn slices_are_created_kept_and_deleted() {
        assert_eq!(
            plan(&super::CONTROLLER, "a/web", &[SERVICE]).await,
            "create endpointslice a/web-*\n",
            "one empty slice"
        );
        let slice = |name: &str, ports: &str, endpoints: &str| {
            format!("
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {{name: {name}, namespace: a, uid: {name}, ownerReferences: [{{apiVersion: v1, kind: Service, name: web, uid: s1}}], labels: {{kubernetes.io/service-name: web, endpointslice.kubernetes.io/managed-by: endpointslice-controller.k8s.io, service.kubernetes.io/headless: ''}}}}
addressType: IPv4
ports: {ports}
endpoints: {endpoints}
")
        };
        let http = "[{name: http, port: 8080, protocol: TCP}]";
        let one = "[{addresses: [10.0.0.1], conditions: {ready: true, serving: true, terminating: false}, nodeName: n, targetRef: {kind: Pod, namespace: a, name: p1, uid: p1}}]";
        let first = pod("p1", "10.0.0.1", "True", "");
        for (case, objects, expected) in [
            (
                "the slice is up to date",
                vec![SERVICE.to_owned(), first.clone(), slice("x", http, one)],
                "",
            ),
            (
                "a slice of an earlier Service",
                vec![
                    SERVICE.replace("uid: s1", "uid: s2"),
                    first.clone(),
                    slice("x", http, one),
                ],
                "create endpointslice a/web-*\ndelete endpointslice a/x\n",
            ),
            (
                "one more pod",
                vec![
                    SERVICE.to_owned(),
                    first.clone(),
                    pod("p2", "10.0.0.2", "True", ""),
                    slice("x", http, one),
                ],
                "update endpointslice a/x\n",
            ),
            (
                "a second family gets a slice of its own",
                vec![
                    SERVICE.replace("spec: {", "spec: {ipFamilies: [IPv4, IPv6], "),
                    first.clone(),
                    slice("x", http, one),
                ],
                "create endpointslice a/web-*\n",
            ),
            (
                "a family that the Service has lost",
                vec![
                    SERVICE.to_owned(),
                    first.clone(),
                    slice("x", http, one),
                    slice("y", "[]", "[]").replace("IPv4", "IPv6"),
                ],
                "delete endpointslice a/y\n",
            ),
            (
                "the empty slice gets the first pod",
                vec![SERVICE.to_owned(), first.clone(), slice("x", "[]", "[]")],
                "update endpointslice a/x\n",
            ),
            (
                "the pod's Node is deleted",
                vec![
                    SERVICE.replace("{name: n}", "{name: other}"),
                    first.clone(),
                    slice("x", http, one),
                ],
                "update endpointslice a/x\n",
            ),
            (
                "a terminating Service loses endpoints, and gets no new slice",
                vec![
                    SERVICE.replace(
                        "uid: s1",
                        "uid: s1, deletionTimestamp: 2026-01-01T00:00:00Z",
                    ),
                    slice("x", http, one),
                ],
                "update endpointslice a/x\n",
            ),
            (
                "the last pod is deleted",
                vec![SERVICE.to_owned(), slice("x", http, one)],
                "update endpointslice a/x\n",
            ),
        ] {
            assert_eq!(
                plan(&super::CONTROLLER, "a/web", &objects).await,
                expected,
                "{case}"
            );
        }
    }

    #[tokio::test]
    async fn a_service_without_a_selector_is_left_alone() {
        let (store, _) = cluster(&[SERVICE.replace("selector: {app: web}, ", "")]).await;
        let (last, settings) = (crate::Outcomes::default(), Settings::default());
        for controller in [&super::CONTROLLER, &endpoints::CONTROLLER] {
            let context = ReconcileContext {
                last: &last,
                now: now(),
                settings: &settings,
                leader_since: now(),
                first_seen: &|_| now(),
            };
            assert_eq!(
                (controller.reconcile)(&store.snapshot().into(), &name("a/web"), &context)
                    .unwrap()
                    .to_string(),
                ""
            );
        }
    }
}
