//! Allocates the cluster IPs and node ports of Services.
//!
//! Each allocation is a key in the store: an `IPAddress` object for a cluster IP, and an internal
//! key for a node port. A free address or port is chosen from a snapshot of the store. Its key is
//! created in the Service's own transaction, with the precondition `Absent`, so two Services can
//! never hold the same address or port. The key is deleted in the transaction that removes the
//! address or port from the Service.
//!
//! ```text
//! create Service web, type NodePort
//!   Put  the Service
//!   Put  IPAddress 10.43.0.17                if absent
//!   Put  /registry/caravel/nodeports/31200   if absent
//! ```
//!
//! Upstream: pkg/registry/core/service/{storage/alloc.go,ipallocator,portallocator}.

mod cluster_ips;
mod families;
mod node_port_order;

use crate::admission::network::service_range::ip_key;
use crate::admission::{Admission, Operation};
use caravel_api::{
    ApiError, Encoded, FieldError, FieldErrors, Key, Kind, MetaError, ObjectMetaExt as _, Path,
};
use caravel_registry::Object;
use caravel_store::{Change, Expect};
use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use serde_json::json;
use std::collections::BTreeMap;

fn port_key(port: u16) -> Key {
    Key::from(format!("/registry/caravel/nodeports/{port}"))
}

/// The node ports that are allocated to the Service. An ExternalName Service has none, even if it
/// lists some: earlier releases stored its `nodePort` fields without allocating them.
fn node_ports_of(service: &Service) -> Vec<u16> {
    let Some(spec) = service
        .spec
        .as_ref()
        .filter(|_| may_have_node_ports(service))
    else {
        return Vec::new();
    };
    let mut ports: Vec<u16> = spec
        .ports
        .iter()
        .flatten()
        .filter_map(|port| port.node_port)
        .chain(spec.health_check_node_port)
        .filter_map(|port| u16::try_from(port).ok())
        .filter(|port| *port != 0)
        .collect();
    ports.sort_unstable();
    ports.dedup();
    ports
}

/// The keys and values that allocate the cluster IPs and node ports of a Service. A caller that
/// stores a Service without running admission must store these with it.
///
/// # Errors
/// A record cannot be encoded.
pub fn allocations(service: &Service) -> Result<Vec<(Key, Encoded)>, MetaError> {
    let (namespace, name) = (service.metadata.namespace(), service.metadata.name());
    let mut records = Vec::new();
    for address in cluster_ips::held_by(service) {
        records.push((
            ip_key(address),
            cluster_ips::encoded(namespace, name, address)?,
        ));
    }
    for port in node_ports_of(service) {
        records.push((port_key(port), port_record(namespace, name)?));
    }
    Ok(records)
}

fn port_record(namespace: &str, name: &str) -> Result<Encoded, MetaError> {
    Encoded::new(json!({ "metadata": { "name": name, "namespace": namespace } }).to_string())
}

/// Whether a change allocates or frees a cluster IP or a node port.
fn is_allocation(change: &Change) -> bool {
    // Only the prefixes of these keys matter.
    let sample_keys = [port_key(0), ip_key([0; 4].into())];
    let is_allocation_key = |key: &Key| {
        sample_keys
            .iter()
            .any(|sample| sample.kind_prefix() == key.kind_prefix())
    };
    matches!(change, Change::Put { key, .. } | Change::Delete { key, .. } if is_allocation_key(key))
}

/// Frees the cluster IPs and node ports of a deleted Service. An update that removes the last
/// finalizer also deletes the Service, and `admit` may already have added allocations to
/// `write.changes`, the writes that are committed with the Service. Those allocations are dropped
/// first.
pub(crate) fn release(write: &mut Admission<'_>, old: &dyn Object) {
    let Some(service) = old.typed::<Service>() else {
        return;
    };
    let addresses = cluster_ips::held_by(service).into_iter().map(ip_key);
    let keys = addresses.chain(node_ports_of(service).into_iter().map(port_key));
    write.changes.retain(|change| !is_allocation(change));
    write.changes.extend(keys.map(|key| Change::Delete {
        key,
        expect: Expect::Any,
    }));
}

/// Allocates and frees cluster IPs and node ports when a Service is created or updated.
pub(crate) fn admit(
    write: &mut Admission<'_>,
    object: &mut Option<&mut dyn Object>,
    old: Option<&dyn Object>,
) -> Result<(), ApiError> {
    if write.operation == Operation::Delete || !write.is("", "services") {
        return Ok(());
    }
    let Some(service) = object
        .as_deref_mut()
        .and_then(|object| object.typed_mut::<Service>())
    else {
        return Ok(());
    };
    let old = old.and_then(|old| old.typed::<Service>());
    if old.is_none() && write.snapshot.entry(&write.target.key()).is_some() {
        // This request creates a Service that exists already, so the commit will fail with
        // AlreadyExists. Allocating would instead report the existing Service's addresses as
        // "already allocated".
        return Ok(());
    }
    let mut errors = Vec::new();
    cluster_ips::allocate(write, service, old, &mut errors);
    allocate_ports(write, service, old, &mut errors);
    if errors.is_empty() {
        return Ok(());
    }
    Err(ApiError::invalid(
        <Service as Kind>::resource_type(),
        &write.target.name,
        &FieldErrors(errors),
    ))
}

fn may_have_node_ports(service: &Service) -> bool {
    let kind = service.spec.as_ref().and_then(|spec| spec.type_.as_deref());
    matches!(kind, Some("NodePort" | "LoadBalancer"))
}

/// If an update omits a port's `nodePort`, copies it from the old port of the same name, unless the
/// update assigns that number to another port. Upstream:
/// pkg/registry/core/service/storage/storage.go (`patchAllocatedValues`).
fn keep_node_ports(ports: &mut [ServicePort], old: &[ServicePort]) {
    let number = |port: &ServicePort| port.node_port.filter(|number| *number != 0);
    let given: Vec<i32> = ports.iter().filter_map(number).collect();
    for port in ports.iter_mut().filter(|port| number(port).is_none()) {
        let same = old.iter().rev().find(|old| old.name == port.name);
        port.node_port = same.and_then(number).filter(|had| !given.contains(had));
    }
}

fn allocate_ports(
    write: &mut Admission<'_>,
    service: &mut Service,
    old: Option<&Service>,
    errors: &mut Vec<FieldError>,
) {
    // `held` lists the Service's node ports before this write, and `taken` those after it.
    let held = old.map(node_ports_of).unwrap_or_default();
    let mut taken = Vec::new();
    if may_have_node_ports(service) {
        let spec = service.spec.get_or_insert_default();
        taken = assign_node_ports(write, spec, old, &held, errors);
    } else if let Some(spec) = service.spec.as_mut() {
        // A Service of this type cannot have node ports. Clear the ports that it held before, and
        // leave any others for validation to refuse.
        clear_node_ports(spec, &held);
    }
    if let Some(spec) = &mut service.spec
        && spec.type_.as_deref() == Some("LoadBalancer")
        && spec.external_traffic_policy.as_deref() == Some("Local")
    {
        taken.extend(assign_health_check_port(
            write, spec, old, &held, &taken, errors,
        ));
    }
    record_ports(write, &held, taken);
}

/// Checks the node ports that `spec` names, and chooses those that it omits. `held` are the ports
/// that the Service had before. Returns the ports that the Service uses now.
fn assign_node_ports(
    write: &Admission<'_>,
    spec: &mut ServiceSpec,
    old: Option<&Service>,
    held: &[u16],
    errors: &mut Vec<FieldError>,
) -> Vec<u16> {
    let old_ports: Vec<ServicePort> = old
        .filter(|old| may_have_node_ports(old))
        .and_then(|old| old.spec.as_ref()?.ports.clone())
        .unwrap_or_default();
    let mut taken = Vec::new();
    let range = write.inputs.node_ports.clone();
    let path = Path::new("spec").child("ports");
    // With `allocateLoadBalancerNodePorts: false`, no port is chosen or copied from the old
    // Service. Explicit node ports are still allocated, and an update that omits one frees that
    // port.
    let auto_allocates = spec.type_.as_deref() == Some("NodePort")
        || spec.allocate_load_balancer_node_ports != Some(false);
    let ports = spec.ports.get_or_insert_default();
    if auto_allocates {
        keep_node_ports(ports, &old_ports);
    }
    // In a new Service, the TCP and UDP entries of one port share a node port, as in upstream.
    let mut node_port_by_port: BTreeMap<i32, i32> = BTreeMap::new();
    for port in ports.iter().filter(|_| old.is_none()) {
        if let Some(number) = port.node_port.filter(|number| *number != 0) {
            node_port_by_port.entry(port.port).or_insert(number);
        }
    }
    taken.extend(
        ports
            .iter()
            .filter_map(|port| port.node_port)
            .filter_map(|port| u16::try_from(port).ok())
            .filter(|port| *port != 0),
    );
    for (index, port) in ports.iter_mut().enumerate() {
        let at = path.index(index).child("nodePort");
        match port
            .node_port
            .and_then(|port| u16::try_from(port).ok())
            .filter(|port| *port != 0)
        {
            Some(number) if held.contains(&number) => {}
            Some(number) if !range.contains(&number) => {
                let why = format!(
                    "provided port is not in the valid range. The range of valid ports is {}-{}",
                    range.start(),
                    range.end()
                );
                errors.push(FieldError::invalid(&at, number, why));
            }
            Some(number) if write.snapshot.entry(&port_key(number)).is_some() => {
                errors.push(FieldError::invalid(
                    &at,
                    number,
                    "provided port is already allocated",
                ));
            }
            Some(_) => {}
            None if !auto_allocates => {}
            None if node_port_by_port.contains_key(&port.port) => {
                port.node_port = node_port_by_port.get(&port.port).copied();
            }
            None => match pick_free_port(write, &[&taken[..], held].concat()) {
                Some(number) => {
                    port.node_port = Some(i32::from(number));
                    taken.push(number);
                    if old.is_none() {
                        node_port_by_port.insert(port.port, i32::from(number));
                    }
                }
                None => errors.push(FieldError::internal(
                    &at,
                    "failed to allocate a nodePort: range is full",
                )),
            },
        }
    }
    taken
}

fn clear_node_ports(spec: &mut ServiceSpec, held: &[u16]) {
    for port in spec.ports.iter_mut().flatten() {
        if port
            .node_port
            .and_then(|port| u16::try_from(port).ok())
            .is_some_and(|port| held.contains(&port))
        {
            port.node_port = None;
        }
    }
}

/// Checks or chooses the `healthCheckNodePort`, which must differ from the ports in `taken`.
/// Returns the port, or reports an error.
fn assign_health_check_port(
    write: &Admission<'_>,
    spec: &mut ServiceSpec,
    old: Option<&Service>,
    held: &[u16],
    taken: &[u16],
    errors: &mut Vec<FieldError>,
) -> Option<u16> {
    let had = old.and_then(|old| old.spec.as_ref()?.health_check_node_port);
    let wanted = spec
        .health_check_node_port
        .or(had)
        .or_else(|| pick_free_port(write, &[taken, held].concat()).map(i32::from));
    let is_free = |port: &u16| {
        !taken.contains(port)
            && (held.contains(port)
                || write.inputs.node_ports.contains(port)
                    && write.snapshot.entry(&port_key(*port)).is_none())
    };
    let port = wanted
        .and_then(|port| u16::try_from(port).ok())
        .filter(is_free);
    match port {
        Some(_) => spec.health_check_node_port = wanted,
        None => errors.push(FieldError::invalid(
            &Path::new("spec").child("healthCheckNodePort"),
            wanted,
            "provided port is already allocated, or not in the valid range",
        )),
    }
    port
}

/// Adds the changes that reserve the newly `taken` ports and free those that are no longer used.
fn record_ports(write: &mut Admission<'_>, held: &[u16], mut taken: Vec<u16>) {
    taken.sort_unstable();
    taken.dedup();
    for number in taken.iter().filter(|number| !held.contains(number)) {
        if let Ok(object) = port_record(&write.target.namespace, &write.target.name) {
            write.changes.push(Change::Put {
                key: port_key(*number),
                expect: Expect::Absent,
                object,
            });
        }
    }
    for number in held.iter().filter(|number| !taken.contains(number)) {
        write.changes.push(Change::Delete {
            key: port_key(*number),
            expect: Expect::Any,
        });
    }
}

/// Picks a node port that is neither allocated nor in `taken`.
fn pick_free_port(write: &Admission<'_>, taken: &[u16]) -> Option<u16> {
    node_port_order::candidates(&write.inputs.node_ports, &mut caravel_host::random::rng())
        .find(|port| !taken.contains(port) && write.snapshot.entry(&port_key(*port)).is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_external_name_service_holds_no_node_port() {
        for (kind, held) in [("NodePort", vec![30001]), ("ExternalName", vec![])] {
            let spec = json!({"type": kind, "ports": [{"port": 80, "nodePort": 30001}]});
            let service = serde_json::from_value(json!({"spec": spec})).unwrap();
            assert_eq!(node_ports_of(&service), held, "{kind}");
        }
    }

    #[test]
    fn an_omitted_node_port_is_copied_from_the_old_port_of_the_same_name() {
        let ports = |text: &str| -> Vec<ServicePort> {
            let port = |text: &str| {
                let (name, rest) = text.split_once(':').unwrap();
                let (port, node_port) = rest.split_once('/').unwrap();
                ServicePort {
                    name: Some(name.to_owned()).filter(|name| !name.is_empty()),
                    port: port.parse().unwrap(),
                    node_port: node_port.parse().ok(),
                    ..ServicePort::default()
                }
            };
            text.split(' ').map(port).collect()
        };
        // Each case has the old ports and the new ports, written as `NAME:PORT/NODE_PORT`, and the
        // resulting node ports. 0 means that the port has none.
        for (old, new, kept) in [
            (":80/30001", ":8080/", vec![30001]),
            (
                "udp:53/30001 tcp:53/30001",
                "udp:54/ tcp:54/",
                vec![30001, 30001],
            ),
            ("a:1/30001 b:2/30002", "b:2/ c:1/", vec![30002, 0]),
            ("a:1/30001 b:2/30002", "a:1/30002 b:2/", vec![30002, 0]),
            ("a:1/30001", "a:1/0", vec![30001]),
        ] {
            let mut ports_now = ports(new);
            keep_node_ports(&mut ports_now, &ports(old));
            let numbers = ports_now.iter().map(|port| port.node_port.unwrap_or(0));
            assert_eq!(numbers.collect::<Vec<_>>(), kept, "{old} -> {new}");
        }
    }
}
