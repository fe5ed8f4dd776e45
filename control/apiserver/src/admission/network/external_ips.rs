//! Admission of a Service's `externalIPs`.
//!
//! - `record` stores in an annotation when the Service first listed each address. If two Services
//!   list the same address and port, nodes route the traffic to the Service that listed them first
//!   (ADR 42).
//! - `warn` reports addresses and ports that are reserved, and that nodes therefore do not route to
//!   the Service.
//! - `authorize` requires a permission for each new address, because a Service takes the whole
//!   cluster's traffic to it (CVE-2020-8554). So does a load balancer's address in the status.
//! - `deny` is DenyServiceExternalIPs, which is off by default. It refuses new addresses and allows
//!   existing ones.
//!
//! Upstream: plugin/pkg/admission/network/denyserviceexternalips.

use crate::admission::network::service_range;
use crate::admission::{Admission, New, Old};
use crate::authorization;
use caravel_api::ApiError;
use caravel_auth::Attributes;
use caravel_ingress_rules::CLASS;
use caravel_net::{Port, node};
use caravel_store::Index;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::networking::v1::Ingress;
use std::collections::HashSet;
use std::net::IpAddr;

/// The maximum number of addresses of one Service that `warn` checks.
const MAX_CHECKED: usize = 32;
/// The default ports of SSH, the Ingress proxy, Raft and the kubelet API.
const MACHINE_PORTS: [u16; 5] = [22, 80, 443, 2380, 10250];

static NODES_BY_ADDRESS: Index<Node> = Index::new(|node| {
    let addresses = ["InternalIP", "ExternalIP"].map(|kind| node::addresses(node, kind));
    addresses
        .iter()
        .flatten()
        .map(ToString::to_string)
        .collect()
});

/// Indexes the Ingresses that Caravel's built-in Ingress controller serves.
static BUILT_IN_INGRESSES: Index<Ingress> = Index::new(|ingress| {
    Vec::from_iter(caravel_ingress_rules::is_recorded_as_ours(ingress).then(|| CLASS.to_owned()))
});

/// Records in an annotation when each address was added. This also runs for status writes, because
/// a client could otherwise forge the annotation in a status write.
pub(crate) fn record(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    let object = object.as_deref_mut();
    if let Some(service) = object.and_then(|object| object.typed_mut::<Service>()) {
        let now = caravel_api::time::now().as_second();
        // If the Service claims a port of the Ingress proxy, the annotation also records whether
        // Ingresses existed by then.
        let has_ingresses = || {
            caravel_host::blocking(|| {
                write
                    .snapshot
                    .lookup(&BUILT_IN_INGRESSES, None, CLASS)
                    .next()
                    .is_some()
            })
        };
        caravel_net::external::record(service, old.and_then(|old| old.typed()), now, has_ingresses);
    }
    Ok(())
}

pub(crate) fn warn(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    _: Old<'_>,
) -> Result<(), ApiError> {
    let service = object.as_deref().and_then(|new| new.typed::<Service>());
    let Some(service) = service.filter(|_| write.is("", "services")) else {
        return Ok(());
    };
    let external_ips = service
        .spec
        .iter()
        .flat_map(|spec| &spec.external_ips)
        .flatten();
    for (index, text) in external_ips.take(MAX_CHECKED).enumerate() {
        if let Some(why) = text
            .parse()
            .ok()
            .and_then(|ip| reserved_warning(write, service, ip))
        {
            write
                .warnings
                .push(format!("spec.externalIPs[{index}]: {why}"));
        }
    }
    Ok(())
}

fn reserved_warning(write: &Admission<'_>, service: &Service, ip: IpAddr) -> Option<String> {
    let (inputs, snapshot) = (write.inputs, &write.snapshot);
    let service_ranges = service_range::all(inputs.services, snapshot);
    let pod_range = inputs.settings.cluster_cidr;
    let is_pod_address = pod_range.is_some_and(|range| range.contains(ip));
    if is_pod_address || service_ranges.iter().any(|range| range.network.holds(ip)) {
        return Some(format!(
            "{ip} is in the range of pods or Services, and is ignored"
        ));
    }
    let api_port = inputs.settings.api_port.map(Port::tcp);
    if let Some(port) = Port::of_service(service).find(|port| Some(*port) == api_port) {
        return Some(format!(
            "port {port} is reserved for the API server, and is not served at {ip}"
        ));
    }
    let node = snapshot
        .lookup(&NODES_BY_ADDRESS, None, &ip.to_string())
        .next()?;
    let port = Port::of_service(service).find(|port| {
        inputs.node_ports.contains(&port.number) || MACHINE_PORTS.map(Port::tcp).contains(port)
    })?;
    let node = &node.meta.name;
    Some(format!(
        "{ip} belongs to node {node}, which does not serve {port} if it reserves or uses that port itself"
    ))
}

pub(crate) fn deny(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    if write.inputs.settings.deny_service_external_ips
        && added(object, old, external_ips).next().is_some()
    {
        return Err(write.forbidden("Use of external IPs is denied by admission control"));
    }
    Ok(())
}

/// The permissions are checked without a namespace, so that the owner of a namespace cannot have them
/// from a RoleBinding. A rule's `resourceNames` are addresses.
pub(crate) fn authorize(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    let is_status = write.target.subresource == "status";
    let (field, addresses): (_, Addresses) = if is_status {
        ("status.loadBalancer.ingress", load_balancer_ips)
    } else {
        ("spec.externalIPs", external_ips)
    };
    let may = |verb: &str, subresource: &str, name: &str| {
        let services = Attributes::resource(write.user, verb, "", "services", "");
        let attributes = services.sub(subresource).named(name);
        authorization::decide(&write.inputs.store, &attributes).is_allowed()
    };
    // A load balancer's controller writes the status of the Services in all namespaces.
    let is_load_balancer = || {
        write.user.as_service_account() == Some(("kube-system", "service-controller"))
            || may("update", "status", "")
            || may("patch", "status", "")
    };
    let mut added = added(object, old, addresses).peekable();
    if added.peek().is_none()
        || (is_status && is_load_balancer())
        || may("create", "externalips", "")
    {
        return Ok(());
    }
    match added.find(|address| !may("create", "externalips", address)) {
        None => Ok(()),
        Some(address) => Err(write.forbidden(format!(
            "{field}: adding {address} needs a ClusterRoleBinding that lets user {:?} create \"services/externalips\"",
            write.user.name
        ))),
    }
}

/// Reads the addresses in one field of a Service.
type Addresses = fn(&Service) -> Vec<&str>;

/// The addresses that the write adds, each once.
fn added<'a>(
    object: &'a New<'_>,
    old: Old<'a>,
    addresses: Addresses,
) -> impl Iterator<Item = &'a str> {
    let old = old.and_then(|old| old.typed::<Service>());
    let new = object.as_deref().and_then(|new| new.typed::<Service>());
    let mut known: HashSet<&str> = old.into_iter().flat_map(addresses).collect();
    let all = new.into_iter().flat_map(addresses);
    all.filter(move |address| known.insert(*address))
}

fn external_ips(service: &Service) -> Vec<&str> {
    let addresses = service.spec.iter().flat_map(|spec| &spec.external_ips);
    addresses.flatten().map(String::as_str).collect()
}

fn load_balancer_ips(service: &Service) -> Vec<&str> {
    let balancer = service
        .status
        .iter()
        .flat_map(|status| &status.load_balancer);
    let ingress = balancer.flat_map(|balancer| &balancer.ingress).flatten();
    ingress
        .filter_map(|ingress| ingress.ip.as_deref())
        .collect()
}
