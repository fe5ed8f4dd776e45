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
//!
//! `admit` is the entry point. It calls `cluster_ips::allocate`, and then `allocate_ports`.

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
    let Some(spec) = &service.spec else {
        return Vec::new();
    };
    if !may_have_node_ports(service) {
        return Vec::new();
    }
    let mut numbers: Vec<u16> = spec
        .ports
        .iter()
        .flatten()
        .filter_map(node_port_of)
        .collect();
    if let Some(number) = spec.health_check_node_port.and_then(valid_number) {
        numbers.push(number);
    }
    numbers.sort_unstable();
    numbers.dedup();
    numbers
}

/// The `nodePort` of an entry in `spec.ports`, if it is set and valid.
fn node_port_of(entry: &ServicePort) -> Option<u16> {
    entry.node_port.and_then(valid_number)
}

fn valid_number(field: i32) -> Option<u16> {
    u16::try_from(field).ok().filter(|number| *number != 0)
}

/// Like [`node_port_of`], but also returns a number that is not a valid port, such as 70000.
fn raw_node_port_of(entry: &ServicePort) -> Option<i32> {
    entry.node_port.filter(|number| *number != 0)
}

/// Whether any stored Service has this node port.
fn is_allocated(write: &Admission<'_>, number: u16) -> bool {
    write.snapshot.entry(&port_key(number)).is_some()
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
    let (Change::Put { key, .. } | Change::Delete { key, .. }) = change else {
        return false;
    };
    // Build a dummy key for a port and one for an address, only to get their prefixes.
    let any_port_key = port_key(0);
    let any_ip_key = ip_key([0; 4].into());
    key.kind_prefix() == any_port_key.kind_prefix() || key.kind_prefix() == any_ip_key.kind_prefix()
}

/// Frees the cluster IPs and node ports of a deleted Service.
pub(crate) fn release(write: &mut Admission<'_>, old: &dyn Object) {
    let Some(service) = old.typed::<Service>() else {
        return;
    };
    let addresses = cluster_ips::held_by(service).into_iter().map(ip_key);
    let keys = addresses.chain(node_ports_of(service).into_iter().map(port_key));
    // An update that removes the last finalizer also deletes the Service. `admit` has already run
    // for that update, and may have allocated new addresses or ports. Drop those changes, or the
    // allocations would outlive the Service.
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

/// If an update omits an entry's `nodePort`, copies it from the old entry of the same name, unless
/// the update gives that number to another entry. Upstream:
/// pkg/registry/core/service/storage/storage.go (`patchAllocatedValues`).
fn keep_node_ports(entries: &mut [ServicePort], old_entries: &[ServicePort]) {
    let given: Vec<i32> = entries.iter().filter_map(raw_node_port_of).collect();
    for entry in entries {
        if raw_node_port_of(entry).is_some() {
            continue;
        }
        let same_name = old_entries.iter().rev().find(|old| old.name == entry.name);
        let old_number = same_name.and_then(raw_node_port_of);
        entry.node_port = old_number.filter(|number| !given.contains(number));
    }
}

/// Assigns the Service's node ports and its health check port. Then adds the keys of new ports to
/// the transaction, and deletes those of the ports that the Service no longer uses.
fn allocate_ports(
    write: &mut Admission<'_>,
    service: &mut Service,
    old: Option<&Service>,
    errors: &mut Vec<FieldError>,
) {
    // The Service's node ports before and after this write.
    let old_numbers = old.map(node_ports_of).unwrap_or_default();
    let mut new_numbers = Vec::new();
    if may_have_node_ports(service) {
        let spec = service.spec.get_or_insert_default();
        new_numbers = assign_node_ports(write, spec, old, &old_numbers, errors);
    } else if let Some(spec) = service.spec.as_mut() {
        // A Service of this type cannot have node ports. Clear the ports that it had before, and
        // leave any others for validation to refuse.
        clear_node_ports(spec, &old_numbers);
    }
    if let Some(spec) = &mut service.spec
        && spec.type_.as_deref() == Some("LoadBalancer")
        && spec.external_traffic_policy.as_deref() == Some("Local")
    {
        let assigned =
            assign_health_check_port(write, spec, old, &old_numbers, &new_numbers, errors);
        if let Some(number) = assigned {
            new_numbers.push(number);
        }
    }
    record_ports(write, &old_numbers, new_numbers);
}

/// Checks the node ports that `spec` names, and chooses those that it omits. Returns the node ports
/// that the Service uses now.
fn assign_node_ports(
    write: &Admission<'_>,
    spec: &mut ServiceSpec,
    old: Option<&Service>,
    old_numbers: &[u16],
    errors: &mut Vec<FieldError>,
) -> Vec<u16> {
    let is_create = old.is_none();
    let old_entries: Vec<ServicePort> = old
        .filter(|old| may_have_node_ports(old))
        .and_then(|old| old.spec.as_ref()?.ports.clone())
        .unwrap_or_default();
    let path = Path::new("spec").child("ports");
    // With `allocateLoadBalancerNodePorts: false`, no port is chosen or copied from the old
    // Service. Explicit node ports are still allocated, and an update that omits one frees that
    // port.
    let auto_allocates = spec.type_.as_deref() == Some("NodePort")
        || spec.allocate_load_balancer_node_ports != Some(false);
    let entries = spec.ports.get_or_insert_default();
    if auto_allocates {
        keep_node_ports(entries, &old_entries);
    }
    // In a new Service, the TCP and UDP entries of one `port` share a node port, as in upstream.
    // This map goes from the `port` to the shared `nodePort`, and stays empty in an update.
    let mut shared_by_port: BTreeMap<i32, i32> = BTreeMap::new();
    if is_create {
        for entry in entries.iter() {
            if let Some(number) = raw_node_port_of(entry) {
                shared_by_port.entry(entry.port).or_insert(number);
            }
        }
    }
    // Start with all explicit node ports, so that none of them is picked for another entry below.
    let mut new_numbers: Vec<u16> = entries.iter().filter_map(node_port_of).collect();
    for (index, entry) in entries.iter_mut().enumerate() {
        let at = path.index(index).child("nodePort");
        if let Some(number) = node_port_of(entry) {
            // A node port that the Service already has is not checked again.
            if !old_numbers.contains(&number) {
                check_requested_port(write, number, &at, errors);
            }
            continue;
        }
        if !auto_allocates {
            continue;
        }
        if let Some(shared) = shared_by_port.get(&entry.port) {
            entry.node_port = Some(*shared);
            continue;
        }
        let Some(number) = pick_free_port(write, &[&new_numbers[..], old_numbers].concat()) else {
            errors.push(FieldError::internal(
                &at,
                "failed to allocate a nodePort: range is full",
            ));
            continue;
        };
        entry.node_port = Some(i32::from(number));
        new_numbers.push(number);
        if is_create {
            shared_by_port.insert(entry.port, i32::from(number));
        }
    }
    new_numbers
}

/// Reports an error if the node port `number` is out of range or already allocated.
fn check_requested_port(
    write: &Admission<'_>,
    number: u16,
    at: &Path,
    errors: &mut Vec<FieldError>,
) {
    let range = &write.inputs.node_ports;
    if !range.contains(&number) {
        let why = format!(
            "provided port is not in the valid range. The range of valid ports is {}-{}",
            range.start(),
            range.end()
        );
        errors.push(FieldError::invalid(at, number, why));
    } else if is_allocated(write, number) {
        errors.push(FieldError::invalid(
            at,
            number,
            "provided port is already allocated",
        ));
    }
}

fn clear_node_ports(spec: &mut ServiceSpec, old_numbers: &[u16]) {
    for entry in spec.ports.iter_mut().flatten() {
        if node_port_of(entry).is_some_and(|number| old_numbers.contains(&number)) {
            entry.node_port = None;
        }
    }
}

/// Checks or chooses the `healthCheckNodePort`, which must differ from the Service's other node
/// ports, the `new_numbers`. Returns the port, or reports an error.
fn assign_health_check_port(
    write: &Admission<'_>,
    spec: &mut ServiceSpec,
    old: Option<&Service>,
    old_numbers: &[u16],
    new_numbers: &[u16],
    errors: &mut Vec<FieldError>,
) -> Option<u16> {
    // Use the port in the spec, or else the previous port, or else a free port.
    let previous = old.and_then(|old| old.spec.as_ref()?.health_check_node_port);
    let wanted = spec
        .health_check_node_port
        .or(previous)
        .or_else(|| pick_free_port(write, &[new_numbers, old_numbers].concat()).map(i32::from));
    // The port is usable if no entry of `spec.ports` has it, and it either belongs to this Service
    // already, or is in range and free.
    let is_usable = |number: &u16| {
        if new_numbers.contains(number) {
            return false;
        }
        if old_numbers.contains(number) {
            return true;
        }
        write.inputs.node_ports.contains(number) && !is_allocated(write, *number)
    };
    let assigned = wanted
        .and_then(|number| u16::try_from(number).ok())
        .filter(is_usable);
    match assigned {
        Some(_) => spec.health_check_node_port = wanted,
        None => errors.push(FieldError::invalid(
            &Path::new("spec").child("healthCheckNodePort"),
            wanted,
            "provided port is already allocated, or not in the valid range",
        )),
    }
    assigned
}

/// Adds the changes that allocate the Service's added node ports, and free its removed ones.
fn record_ports(write: &mut Admission<'_>, old_numbers: &[u16], mut new_numbers: Vec<u16>) {
    new_numbers.sort_unstable();
    new_numbers.dedup();
    for added in new_numbers
        .iter()
        .filter(|number| !old_numbers.contains(number))
    {
        if let Ok(object) = port_record(&write.target.namespace, &write.target.name) {
            write.changes.push(Change::Put {
                key: port_key(*added),
                expect: Expect::Absent,
                object,
            });
        }
    }
    for removed in old_numbers
        .iter()
        .filter(|number| !new_numbers.contains(number))
    {
        write.changes.push(Change::Delete {
            key: port_key(*removed),
            expect: Expect::Any,
        });
    }
}

/// Picks a node port that is neither allocated nor in `excluded`.
fn pick_free_port(write: &Admission<'_>, excluded: &[u16]) -> Option<u16> {
    node_port_order::candidates(&write.inputs.node_ports, &mut caravel_host::random::rng())
        .find(|number| !excluded.contains(number) && !is_allocated(write, *number))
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
        const OMITTED: Option<i32> = None;
        let entry = |name: &str, port: i32, node_port: Option<i32>| ServicePort {
            name: (!name.is_empty()).then(|| name.to_owned()),
            port,
            node_port,
            ..ServicePort::default()
        };
        let a_and_b = vec![entry("a", 1, Some(30001)), entry("b", 2, Some(30002))];
        for (label, old, mut new, expected) in [
            (
                "an unnamed entry keeps its node port when its port changes",
                vec![entry("", 80, Some(30001))],
                vec![entry("", 8080, OMITTED)],
                vec![Some(30001)],
            ),
            (
                "two entries keep a shared node port",
                vec![entry("udp", 53, Some(30001)), entry("tcp", 53, Some(30001))],
                vec![entry("udp", 54, OMITTED), entry("tcp", 54, OMITTED)],
                vec![Some(30001), Some(30001)],
            ),
            (
                "the name counts, and not the port or the position",
                a_and_b.clone(),
                vec![entry("b", 2, OMITTED), entry("c", 1, OMITTED)],
                vec![Some(30002), None],
            ),
            (
                "a node port that moves to another entry is not copied",
                a_and_b,
                vec![entry("a", 1, Some(30002)), entry("b", 2, OMITTED)],
                vec![Some(30002), None],
            ),
            (
                "0 counts as omitted",
                vec![entry("a", 1, Some(30001))],
                vec![entry("a", 1, Some(0))],
                vec![Some(30001)],
            ),
        ] {
            keep_node_ports(&mut new, &old);
            let numbers: Vec<Option<i32>> = new.iter().map(|port| port.node_port).collect();
            assert_eq!(numbers, expected, "{label}");
        }
    }
}
