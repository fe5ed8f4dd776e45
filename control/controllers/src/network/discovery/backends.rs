//! The pods, addresses and ports that a Service routes to, for both Endpoints and EndpointSlices.
//!
//! Follows `k8s.io/endpointslice/util` and `pkg/api/v1/pod/util.go` (FindPort,
//! ShouldPodBeInEndpoints).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use caravel_api::{Meta, ObjectMetaExt, ObjectName, Selector};
use caravel_net::Family;
use caravel_store::Entry;
use k8s_openapi::api::core::v1::{ObjectReference, Pod, Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::cluster::Cluster;
use crate::engine::controller::Changed;
use crate::network::discovery::cluster_dns::{self, DnsServer};
use crate::query::pod_summary::{NamedPorts, PodSummary};
use crate::query::selectors;
use crate::query::summary::entries_before_and_after;

pub const HEADLESS: &str = "service.kubernetes.io/headless";

/// A Service's port, resolved to a pod's port number.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    pub name: String,
    pub port: i32,
    pub protocol: String,
    pub app_protocol: Option<String>,
}

/// One pod behind a Service.
#[derive(Clone, Debug)]
pub struct Backend {
    pub ip: String,
    /// The resolved ports. Pods with the same ports share one list to save memory, since a Service
    /// may have thousands of pods.
    pub ports: Arc<[Port]>,
    pub ready: bool,
    pub terminating: bool,
    pub hostname: Option<String>,
    pub node: Option<String>,
    pub target: ObjectReference,
}

/// Returns the Services that selected a changed pod before or after the change. The list is empty
/// if the change cannot affect any endpoint.
pub fn of_pod(changed: &Changed<'_>) -> Vec<ObjectName> {
    let [before, after] = entries_before_and_after(changed);
    let mut services = BTreeSet::new();
    let is_relabelled = before.map(|pod| &pod.meta.labels) != after.map(|pod| &pod.meta.labels);
    // The old labels can match other Services only if the labels have changed.
    for pod in [before.filter(|_| is_relabelled), after]
        .into_iter()
        .flatten()
    {
        services.extend(selecting(changed.cluster, &pod.meta));
    }
    if services.is_empty() {
        return Vec::new();
    }

    let [old_fields, new_fields] = [before, after].map(|pod| endpoint_fields(pod?));
    // New labels can move an unchanged endpoint to other Services.
    let may_have_moved = new_fields.is_some() && is_relabelled;
    if old_fields == new_fields && !may_have_moved {
        return Vec::new();
    }
    services.into_iter().collect()
}

/// The Services that select a pod.
pub fn selecting(cluster: &Cluster, pod: &Meta) -> Vec<ObjectName> {
    let mut names = selectors::selecting::<Service>(cluster, pod);
    // The Service `kube-dns` selects CoreDNS's pods even if it has no selector.
    names.extend(cluster_dns::implicitly_selecting(pod));
    names
}

/// Everything that [`backend`] reads of a pod. It is `None` for a pod that cannot be an endpoint of any Service.
fn endpoint_fields(pod: &Arc<Entry>) -> Option<impl PartialEq> {
    let summary = PodSummary::of(pod)?;
    let meta = &pod.meta;
    Some((
        summary.endpoint.as_ref()?,
        summary.is_ready,
        meta.is_terminating(),
        &meta.uid,
        &meta.node,
    ))
}

/// The selector of the Service's pods, or `None` if the controllers do not manage its endpoints.
pub fn selector(service: &Service) -> Option<Selector> {
    let spec = service.spec.as_ref()?;
    if spec.type_.as_deref() == Some("ExternalName") {
        return None;
    }
    // This covers the Services that select CoreDNS's pods, and `kube-dns` without a selector.
    if cluster_dns::is_selected_by(service) {
        return Some(Selector::from_map(&cluster_dns::labels()));
    }
    spec.selector
        .as_ref()
        .filter(|selector| !selector.is_empty())
        .map(Selector::from_map)
}

pub fn is_headless(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .and_then(|spec| spec.cluster_ip.as_deref())
        == Some("None")
}

pub fn publishes_unready(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .and_then(|spec| spec.publish_not_ready_addresses)
        == Some(true)
}

/// The labels for the Service's Endpoints and EndpointSlices: the Service's own labels, and the
/// headless label if the Service is headless.
pub fn labels(service: &Service) -> BTreeMap<String, String> {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    labels.remove(HEADLESS);
    if is_headless(service) {
        labels.insert(HEADLESS.to_owned(), String::new());
    }
    labels
}

/// The selected pods that have an address of this IP family and have not terminated, sorted by name.
pub fn find(
    cluster: &Cluster,
    service: &Service,
    selector: &Selector,
    family: Family,
) -> Vec<Backend> {
    let mut backends = Vec::new();
    let mut known = BTreeSet::<Arc<[Port]>>::new();
    let selected = cluster.select::<Pod>(service.metadata.namespace(), selector);
    for pod in selected {
        if let Some(mut backend) = backend(pod, service, family) {
            if let Some(shared) = known.get(&backend.ports) {
                backend.ports = shared.clone();
            } else {
                known.insert(backend.ports.clone());
            }
            backends.push(backend);
        }
    }
    // Without CoreDNS pods, the cluster's DNS Services route to the DNS servers built into the
    // nodes.
    if backends.is_empty() && cluster_dns::is_selected_by(service) {
        let servers = cluster_dns::servers(cluster, family).into_iter();
        backends.extend(servers.map(|server| dns_backend(server, service)));
    }
    backends
}

/// Whether a selected pod has one of the Service's target ports. It is true for a Service without
/// ports.
pub fn offers_port(pod: &Pod, service: &Service) -> bool {
    let named = pod.spec.as_ref().map(NamedPorts::of).unwrap_or_default();
    let mut ports = service
        .spec
        .iter()
        .flat_map(|spec| &spec.ports)
        .flatten()
        .peekable();
    ports.peek().is_none() || ports.any(|port| resolve(&named, port).is_some())
}

fn dns_backend(server: DnsServer, service: &Service) -> Backend {
    let named = NamedPorts::new(
        cluster_dns::PORTS
            .map(|(name, number)| (name, number.into()))
            .into(),
    );
    let ports = service
        .spec
        .iter()
        .flat_map(|spec| spec.ports.iter().flatten());
    Backend {
        ip: server.ip.to_string(),
        ports: ports.filter_map(|port| resolve(&named, port)).collect(),
        ready: server.ready,
        terminating: false,
        hostname: None,
        node: Some(server.node.clone()),
        target: ObjectReference {
            kind: Some("Node".to_owned()),
            name: Some(server.node),
            uid: server.uid,
            ..ObjectReference::default()
        },
    }
}

fn backend(pod: &Arc<Entry>, service: &Service, family: Family) -> Option<Backend> {
    let summary = PodSummary::of(pod)?;
    let endpoint = summary.endpoint.as_ref()?;
    let ports = service
        .spec
        .iter()
        .flat_map(|spec| spec.ports.iter().flatten());
    let is_in_service_subdomain = endpoint.subdomain.as_deref() == Some(service.metadata.name());
    let hostname = endpoint.hostname.as_deref();
    let name = pod.key.object();
    Some(Backend {
        ip: family.find(endpoint.ips.iter().copied())?.to_string(),
        ports: ports
            .filter_map(|port| resolve(&endpoint.ports, port))
            .collect(),
        ready: summary.is_ready,
        terminating: pod.meta.is_terminating(),
        hostname: hostname
            .filter(|name| is_in_service_subdomain && !name.is_empty())
            .map(str::to_owned),
        node: pod.meta.node.as_deref().map(str::to_owned),
        target: ObjectReference {
            kind: Some("Pod".to_owned()),
            namespace: Some(name.namespace),
            name: Some(name.name),
            uid: Some(pod.meta.uid.to_string()).filter(|uid| !uid.is_empty()),
            ..ObjectReference::default()
        },
    })
}

/// Resolves a Service's `targetPort` on a pod. Returns `None` if the pod has no port with that name.
fn resolve(named: &NamedPorts, port: &ServicePort) -> Option<Port> {
    let protocol = port.protocol.as_deref().unwrap_or("TCP");
    let number = match &port.target_port {
        None | Some(IntOrString::Int(0)) => port.port,
        Some(IntOrString::Int(number)) => *number,
        Some(IntOrString::String(name)) => named.get(name, protocol)?,
    };
    Some(Port {
        name: port.name.clone().unwrap_or_default(),
        port: number,
        protocol: protocol.to_owned(),
        app_protocol: port.app_protocol.clone(),
    })
}
