//! Resolves each backend of the routing table to its *upstream*: the pods behind a Service port. A
//! changed Service or EndpointSlice updates only its own upstreams.
//!
//! Routes `acquire` and `release` a Service port, and `update` applies the cluster's changes.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use caravel_api::ObjectName;
use caravel_api::storage::annotation;
use caravel_endpoints::ServiceIndex;
use caravel_ingress_rules::{Backend, Port, is_routable};
use caravel_net::{ASLEEP, SCALE_TO_ZERO};
use parking_lot::RwLock;

use crate::pool::balancer::Pods;
use crate::routing::external_name::{self, External, ExternalNames, Target};
use crate::telemetry::load::Load;

/// The pods behind one port of a Service.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Upstream {
    pub addresses: Vec<SocketAddr>,
    /// A hash of each pod's node name, in the order of `addresses`.
    pub nodes: Box<[u32]>,
    /// Whether the pods speak HTTP/2 without TLS.
    pub h2c: bool,
    /// Whether the Service scales to zero, so that an autoscaler starts a pod when a request waits.
    pub scales_to_zero: bool,
    /// The state that outlives changes of the pods: request counts and recent failures.
    pub load: Arc<Load>,
    /// The destination of an ExternalName Service, used in place of `addresses`.
    pub external: Option<External>,
}

impl Upstream {
    pub fn is_available(&self) -> bool {
        !self.addresses.is_empty() || self.scales_to_zero || self.external.is_some()
    }

    /// Whether a request has to wait until the Service has a pod that listens.
    pub fn must_wait_for_pod(&self) -> bool {
        self.scales_to_zero && (self.addresses.is_empty() || !self.load.is_listening.load(SeqCst))
    }

    pub fn pods(&self) -> Pods<'_> {
        Pods {
            nodes: &self.nodes,
            failures: Some(&self.load.failures),
            ..Pods::at(&self.addresses)
        }
    }
}

/// The *slot* of one Service port, which all routes to that port share. It holds the current
/// upstream, so the pods can be replaced without changing the routing table.
pub(crate) type UpstreamSlot = Arc<RwLock<Arc<Upstream>>>;

struct CountedSlot {
    slot: UpstreamSlot,
    /// The number of backends that use the slot.
    users: usize,
}

#[derive(Default)]
pub(crate) struct Upstreams {
    /// The slots by Service and port.
    slots: HashMap<ObjectName, HashMap<Port, CountedSlot>>,
    /// The Services in `slots` that are of type ExternalName.
    external_name_services: HashSet<ObjectName>,
    /// Resolves ExternalName Services, if they are allowed.
    names: ExternalNames,
}

impl Upstreams {
    /// Returns the backend's slot, which is kept current until [`Upstreams::release`]. The port is
    /// resolved only if no other backend uses it yet.
    pub fn acquire(&mut self, backend: &Backend, index: &ServiceIndex) -> UpstreamSlot {
        let service = ObjectName::new(&backend.ingress.namespace, &backend.service);
        self.acquire_port(&service, &backend.port, index)
    }

    pub fn acquire_port(
        &mut self,
        service: &ObjectName,
        port: &Port,
        index: &ServiceIndex,
    ) -> UpstreamSlot {
        if external_name::of(index, service).is_some() {
            self.external_name_services.insert(service.clone());
        }
        let names = &mut self.names;
        let new_slot = || CountedSlot {
            slot: Arc::new(RwLock::new(resolve(index, names, Load::of(service), port))),
            users: 0,
        };
        let ports = self.slots.entry(service.clone()).or_default();
        let counted = ports.entry(port.clone()).or_insert_with(new_slot);
        counted.users += 1;
        counted.slot.clone()
    }

    pub fn release(&mut self, backend: &Backend) {
        let service = ObjectName::new(&backend.ingress.namespace, &backend.service);
        self.release_port(&service, &backend.port);
    }

    pub fn release_port(&mut self, service: &ObjectName, port: &Port) {
        let Some(ports) = self.slots.get_mut(service) else {
            return;
        };
        match ports.get_mut(port) {
            Some(counted) if counted.users > 1 => counted.users -= 1,
            _ => {
                ports.remove(port);
            }
        }
        if ports.is_empty() {
            self.slots.remove(service);
            self.external_name_services.remove(service);
        }
    }

    /// Resolves the Services that have changed since the last call, and the ExternalName Services
    /// that point to them.
    pub fn update(&mut self, index: &mut ServiceIndex, allows_external_names: bool) {
        let mut changed = index.take_changed();
        let was_allowed = std::mem::replace(&mut self.names.are_allowed, allows_external_names);
        // An ExternalName Service also needs an update if `allows_external_names` has changed, or
        // if the Service to which it points has changed.
        let needs_update = |alias: &&ObjectName| {
            let target = external_name::of(index, alias).and_then(external_name::in_cluster);
            was_allowed != allows_external_names
                || target.is_some_and(|service| changed.contains(&service))
        };
        let external_name_services = Vec::from_iter(
            self.external_name_services
                .iter()
                .filter(needs_update)
                .cloned(),
        );
        changed.extend(external_name_services);
        for service in changed {
            let Some(ports) = self.slots.get(&service) else {
                continue;
            };
            for (port, CountedSlot { slot, .. }) in ports {
                let upstream = resolve(index, &mut self.names, slot.read().load.clone(), port);
                *slot.write() = upstream;
            }
            // The Service's type may have changed.
            match external_name::of(index, &service) {
                Some(_) => self.external_name_services.insert(service),
                None => self.external_name_services.remove(&service),
            };
        }
    }
}

fn resolve(
    index: &ServiceIndex,
    names: &mut ExternalNames,
    load: Arc<Load>,
    port: &Port,
) -> Arc<Upstream> {
    let mut unreachable = Vec::new();
    let upstream = match names.target(index, &load.service, port) {
        // An ordinary Service.
        None => select_pods(index, &load.service, port, &mut unreachable).unwrap_or_default(),
        // The ExternalName points to another Service of this cluster. Requests must not wait for
        // that Service to scale up from zero, because they do not count as its load.
        Some(Target::Service(service, port)) => Upstream {
            scales_to_zero: false,
            ..select_pods(index, &service, &port, &mut unreachable).unwrap_or_default()
        },
        Some(Target::External(external)) => Upstream {
            external: Some(external),
            ..Upstream::default()
        },
    };
    load.failures.set_unreachable(unreachable);
    // Tell the requests that are waiting for a pod about the new addresses.
    load.set_pods(upstream.scales_to_zero, &upstream.addresses);
    Arc::new(Upstream { load, ..upstream })
}

/// How suitable a pod is. The derived order makes reachability count before readiness.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_reachable: bool,
    is_ready: bool,
}

/// A pod that is ready or serving.
struct Candidate {
    rank: Rank,
    address: SocketAddr,
    node_hash: u32,
}

/// Selects the ready pods, or if there are none, those that are terminating but still serving. A
/// Service that can scale to zero never uses terminating pods: its requests wait for a new pod.
///
/// Pods on unreachable nodes are used only if no pod is reachable. Otherwise they are added to
/// `unreachable`, so that the requests in flight to them are abandoned.
fn select_pods(
    index: &ServiceIndex,
    service_name: &ObjectName,
    wanted: &Port,
    unreachable: &mut Vec<SocketAddr>,
) -> Option<Upstream> {
    // 1. Find the Service's TCP port. EndpointSlices refer to it by its name.
    let service = index.service(service_name)?;
    let ports = service.spec.as_ref()?.ports.iter().flatten();
    let mut ports = ports.filter(|port| {
        port.protocol
            .as_deref()
            .is_none_or(|protocol| protocol == "TCP")
    });
    let port = ports.find(|port| match wanted {
        Port::Number(number) => port.port == *number,
        Port::Name(name) => port.name.as_ref() == Some(name),
        Port::First => true,
    })?;
    let name = port.name.as_deref().unwrap_or_default();
    // 2. Collect the pods that are ready or serving.
    let mut candidates = Vec::new();
    let mut scales_to_zero = false;
    let hasher = BuildHasherDefault::<DefaultHasher>::new();
    // Use one IP family, because a dual-stack Service lists each pod twice.
    let family = caravel_net::balancer::families(service)[0];
    for slice in index
        .slices(service_name)
        .filter(|slice| slice.address_type == family.name())
    {
        // Only the slices of a Service that scales to zero have this annotation. `ASLEEP` means
        // that the slice's pods are deleted or about to be stopped.
        let sleep_state = annotation(&slice.metadata, SCALE_TO_ZERO);
        scales_to_zero |= sleep_state.is_some();
        if sleep_state == Some(ASLEEP) {
            continue;
        }
        let mut ports = slice.ports.iter().flatten();
        let number = ports.find(|port| port.name.as_deref().unwrap_or_default() == name);
        let Some(number) = number.and_then(|port| u16::try_from(port.port?).ok()) else {
            continue;
        };
        for endpoint in slice.endpoints.iter().flatten() {
            let ip = index.address(endpoint, number);
            let Some(ip) = ip.filter(|ip| is_routable(*ip)) else {
                continue;
            };
            let conditions = endpoint.conditions.clone().unwrap_or_default();
            if sleep_state.is_some() && conditions.terminating == Some(true) {
                continue;
            }
            let is_ready = conditions.ready != Some(false);
            if is_ready || conditions.serving == Some(true) {
                candidates.push(Candidate {
                    rank: Rank {
                        is_reachable: index.reaches(endpoint),
                        is_ready,
                    },
                    address: SocketAddr::new(ip, number),
                    node_hash: hasher.hash_one(&endpoint.node_name) as u32,
                });
            }
        }
    }
    // 3. Keep the best of them.
    let pods = best_ranked(candidates, unreachable);
    let h2c = matches!(
        port.app_protocol.as_deref(),
        Some("kubernetes.io/h2c" | "h2c" | "grpc")
    );
    Some(Upstream {
        addresses: pods.iter().map(|pod| pod.address).collect(),
        nodes: pods.iter().map(|pod| pod.node_hash).collect(),
        h2c,
        scales_to_zero,
        ..Upstream::default()
    })
}

/// Returns the candidates with the best rank, sorted by address. Those of the others that cannot be
/// reached are added to `unreachable`.
fn best_ranked(candidates: Vec<Candidate>, unreachable: &mut Vec<SocketAddr>) -> Vec<Candidate> {
    let best = candidates.iter().map(|candidate| candidate.rank).max();
    let mut pods = Vec::new();
    for candidate in candidates {
        if Some(candidate.rank) == best {
            pods.push(candidate);
        } else if !candidate.rank.is_reachable {
            unreachable.push(candidate.address);
        }
    }
    pods.sort_unstable_by_key(|pod| (pod.address, pod.node_hash));
    pods.dedup_by_key(|pod| pod.address);
    pods
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_endpoints::Update;
    use caravel_ingress_rules::Rules;
    use kube::runtime::watcher::Event;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};
    use serde_json::{Value, from_value, json};

    #[test]
    fn ready_pods_are_preferred_to_terminating_ones() {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let ingress = json!({"metadata": {"namespace": "a"}, "spec": {"ingressClassName": "caravel", "defaultBackend": backend}});
        let rules = Rules::of(&from_value(ingress).unwrap()).unwrap();
        let service = json!({"metadata": {"namespace": "a", "name": "web"}, "spec": {"ports": [{"name": "http", "port": 80}]}});
        // Columns: the slice's namespace, each endpoint's address, readiness and serving condition,
        // and the expected pods.
        for (namespace, endpoints, expected) in [
            (
                "a",
                [("10.0.0.1", true, true), ("10.0.0.2", false, true)],
                "[10.0.0.1:8080]",
            ),
            (
                "a",
                [("10.0.0.1", false, false), ("10.0.0.2", false, true)],
                "[10.0.0.2:8080]",
            ),
            // The proxy never connects to loopback or link-local addresses.
            (
                "a",
                [("127.0.0.1", true, true), ("169.254.0.1", true, true)],
                "[]",
            ),
            // A slice in another namespace does not belong to the Service.
            (
                "b",
                [("10.0.0.1", true, true), ("10.0.0.2", true, true)],
                "[]",
            ),
        ] {
            let endpoints = endpoints.map(|(ip, ready, serving)| json!({"addresses": [ip], "conditions": {"ready": ready, "serving": serving}}));
            let slice = json!({"metadata": {"namespace": namespace, "labels": {"kubernetes.io/service-name": "web"}},
                "addressType": "IPv4", "ports": [{"name": "other", "port": 1}, {"name": "http", "port": 8080}], "endpoints": endpoints});
            let mut index = ServiceIndex::default();
            apply(&mut index, service.clone(), true);
            apply(&mut index, slice, true);
            let found = Upstreams::default().acquire(&rules.backends[0], &index);
            assert_eq!(format!("{:?}", found.read().addresses), expected);
        }
    }

    /// Creates, changes or deletes a Service or a slice.
    fn apply(index: &mut ServiceIndex, object: Value, exists: bool) {
        fn event<K>(object: K, exists: bool) -> Box<Event<K>> {
            Box::new(if exists {
                Event::Apply(object)
            } else {
                Event::Delete(object)
            })
        }
        index.apply(match object.get("spec") {
            Some(_) => Update::Service(event(from_value(object).unwrap(), exists)),
            None => Update::Slice(event(from_value(object).unwrap(), exists)),
        });
    }

    fn service(number: u32, port: u32) -> Value {
        json!({"metadata": {"namespace": "a", "name": format!("s{number}")}, "spec": {"ports": [{"port": port}]}})
    }

    fn slice(number: u32, service: u32, host: u32) -> Value {
        let labels = json!({"kubernetes.io/service-name": format!("s{service}")});
        json!({"metadata": {"namespace": "a", "name": format!("e{number}"), "labels": labels}, "addressType": "IPv4",
            "ports": [{"port": 8080}], "endpoints": [{"addresses": [format!("10.0.0.{host}")]}]})
    }

    #[tokio::test(start_paused = true)]
    async fn pods_on_an_unreachable_node_are_used_only_if_there_are_no_others() {
        let mut index = ServiceIndex::default();
        apply(&mut index, service(0, 80), true);
        for host in [1, 2] {
            let mut slice = slice(host, 0, host);
            slice["endpoints"][0]["nodeName"] = json!(host.to_string());
            apply(&mut index, slice, true);
        }
        let mut upstreams = Upstreams::default();
        let slot = upstreams.acquire(&routes([(0, 80)].into_iter())[0], &index);
        let first = slot.read().clone();
        // Columns: the unreachable nodes, one digit each, and how many pods are used.
        for (nodes, used) in [("", 2), ("2", 1), ("12", 2), ("2", 1), ("", 2)] {
            index.set_unreachable_nodes(nodes.chars().map(String::from).collect());
            upstreams.update(&mut index, false);
            assert_eq!(slot.read().addresses, first.addresses[..used], "{nodes}");
            // Requests in flight to the second pod are abandoned only while it is out of use.
            let abandoned = first.load.failures.until_unreachable(first.addresses[1]);
            let abandoned = tokio::time::timeout(std::time::Duration::from_secs(5), abandoned);
            assert_eq!(abandoned.await.is_ok(), used == 1, "{nodes}");
        }
    }

    /// One route to each Service and port.
    fn routes(backends: impl Iterator<Item = (u32, u32)>) -> Vec<Backend> {
        let paths = backends.enumerate().map(|(path, (service, port))| {
            let backend =
                json!({"service": {"name": format!("s{service}"), "port": {"number": port}}});
            json!({"path": format!("/{path}"), "pathType": "Exact", "backend": backend})
        });
        let spec = json!({"ingressClassName": "caravel", "rules": [{"http": {"paths": Vec::from_iter(paths)}}]});
        let ingress = from_value(json!({"metadata": {"namespace": "a"}, "spec": spec})).unwrap();
        Rules::of(&ingress).unwrap().backends
    }

    #[test]
    fn incremental_updates_give_the_same_upstreams_as_a_rebuild() {
        let mut random = StdRng::seed_from_u64(1);
        let mut draw = |below: u32| random.random_range(0..below);
        let mut index = ServiceIndex::default();
        let (mut backends, mut slots) = (Vec::new(), Vec::new());
        let mut upstreams = Upstreams::default();
        // Each step replaces the routes, or changes a Service or a slice. After about every second
        // step, each slot must equal a slot that is resolved from scratch.
        for step in 0..3000 {
            match draw(8) {
                0 => {
                    let new = routes((0..5).map(|_| (draw(4), 80 + draw(2))));
                    slots = new
                        .iter()
                        .map(|backend| upstreams.acquire(backend, &index))
                        .collect();
                    backends.iter().for_each(|old| upstreams.release(old));
                    backends = new;
                }
                1..4 => apply(&mut index, service(draw(4), 80 + draw(2)), draw(4) > 0),
                _ => apply(&mut index, slice(draw(6), draw(4), draw(9)), draw(4) > 0),
            }
            if draw(2) == 0 {
                upstreams.update(&mut index, false);
                for (backend, slot) in backends.iter().zip(&slots) {
                    let rebuilt = Upstreams::default().acquire(backend, &index);
                    assert_eq!(*slot.read(), *rebuilt.read(), "step {step}");
                }
            }
        }
        backends.iter().for_each(|old| upstreams.release(old));
        assert!(upstreams.slots.is_empty());
    }

    #[test]
    fn a_changed_slice_updates_only_the_upstream_of_its_service() {
        for count in [2, 2000] {
            let mut index = ServiceIndex::default();
            for number in 0..count {
                apply(&mut index, service(number, 80), true);
                apply(&mut index, slice(number, number, 1), true);
            }
            index.take_changed();
            let mut upstreams = Upstreams::default();
            let backends = routes((0..count).map(|number| (number, 80)));
            let slots = Vec::from_iter(
                backends
                    .iter()
                    .map(|backend| upstreams.acquire(backend, &index)),
            );
            let before = Vec::from_iter(slots.iter().map(|slot| slot.read().clone()));
            apply(&mut index, slice(1, 1, 2), true);
            upstreams.update(&mut index, false);
            let pairs = slots.iter().zip(&before);
            let resolved = pairs.filter(|(slot, old)| !Arc::ptr_eq(&slot.read(), old));
            assert_eq!(resolved.count(), 1);
        }
    }
}
