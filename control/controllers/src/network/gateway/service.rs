//! Maintains the Service of type LoadBalancer that gives a Gateway its address.
//!
//! The Service's endpoints are the nodes that run Caravel's HTTP proxy, which listens on the
//! Service's node ports. Node ports are unique in the cluster, so the proxy can tell from the port
//! which Gateway a connection is for.
//!
//! If the load balancer has no address pool, the Service uses the nodes' own addresses. The proxy
//! already serves Ingresses on ports 80 and 443 of those addresses, and one Gateway can *share*
//! these two ports with the Ingresses.
//!
//! A Gateway's reconcile reads the Service with [`GatewayService::observe`], reports its state with
//! [`GatewayService::problem`], and writes it with [`GatewayService::reconcile`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use caravel_api::storage::annotation;
use caravel_api::{ObjectName, Selector, names};
use caravel_gateway::config::Mode;
use caravel_net::Port;
use caravel_net::{balancer, node};
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::{Node, Service, ServicePort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::condition::{Problem, problem};
use super::object::{GROUP, Object};
use super::{configs, spec};
use crate::cluster::Cluster;
use crate::engine::controller::ReconcileContext;
use crate::engine::writes::action::Action;
use crate::engine::writes::outcomes::Verb;
use crate::network::discovery::proxy_endpoints::{MAX_NODES, Proxies, set_controller};
use crate::network::ingress;
use crate::network::shared_ports;
use crate::query::summary::{Summaries, Summary};

const GATEWAY_NAME_LABEL: &str = "gateway.networking.k8s.io/gateway-name";
/// The annotation by which a Service requests specific addresses from the load balancer.
pub const REQUESTED: &str = "caravel.io/load-balancer-ips";
/// The annotation in which this controller lists the keys of the labels and annotations that it has
/// set on the Service, so that it can remove them later.
const MANAGED_KEYS: &str = "gateway.caravel.io/managed-keys";
/// The maximum number of addresses in a Gateway's status.
const MAX_ADDRESSES: usize = 16;

/// The internal addresses and the labels of a Ready node that can run the proxy. The store caches
/// this `Summary` for each such Node.
#[derive(PartialEq)]
pub struct ProxyNode {
    addresses: Vec<IpAddr>,
    labels: BTreeMap<String, String>,
}

impl Summary for ProxyNode {
    type Kind = Node;

    fn of(node: &Node) -> Option<Self> {
        (node::is_ready(node) && node::is_caravel(node)).then(|| Self {
            addresses: node::addresses(node, "InternalIP"),
            labels: node.metadata.labels.clone().unwrap_or_default(),
        })
    }
}

/// The name of a Gateway's Service.
pub fn name(gateway: &ObjectName) -> ObjectName {
    let readable = format!("{}-caravel", gateway.name);
    let name_errors = names::dns_1035_label(&readable);
    if name_errors.is_empty() {
        ObjectName::new(&gateway.namespace, readable)
    } else {
        ObjectName::new(
            &gateway.namespace,
            format!("gateway-{}", configs::digest(&gateway.name)),
        )
    }
}

/// The UID of the Service's owner, if the owner is a Gateway named `gateway` and this controller
/// manages the Service.
fn owner_uid<'a>(metadata: &'a ObjectMeta, gateway: &str) -> Option<&'a str> {
    let mut owners = metadata.owner_references.iter().flatten();
    let owner = owners.find(|owner| owner.controller == Some(true))?;
    let is_own =
        owner.kind == "Gateway" && owner.api_version.starts_with(GROUP) && owner.name == gateway;
    (is_own && annotation(metadata, MANAGED_KEYS).is_some()).then_some(&owner.uid)
}

/// Whether this is a Gateway's Service that has lost its owner reference, as in a restore from a backup.
fn is_orphan(metadata: &ObjectMeta) -> bool {
    let mut owners = metadata.owner_references.iter().flatten();
    annotation(metadata, MANAGED_KEYS).is_some()
        && owners.all(|owner| owner.controller != Some(true))
}

/// Deletes the Service of a Gateway that is not served. The garbage collector then deletes its EndpointSlices.
pub fn remove(cluster: &Cluster, gateway: &ObjectName) -> Result<Option<Action>, Undecodable> {
    let Some(service) = cluster.get::<Service>(&name(gateway))? else {
        return Ok(None);
    };
    let is_own = owner_uid(&service.metadata, &gateway.name).is_some();
    if !is_own || is_terminating(&service) {
        return Ok(None);
    }
    Ok(Some(Action::delete(&*service)))
}

fn is_terminating(service: &Service) -> bool {
    service.metadata.deletion_timestamp.is_some()
}

/// The Service of one Gateway. The Service may not exist yet.
pub struct GatewayService<'a> {
    cluster: &'a Cluster,
    gateway: &'a Object<spec::Gateway>,
    /// The name of the Service.
    name: ObjectName,
    service: Option<Arc<Service>>,
    /// Whether `name` is already used by a Service that does not belong to this Gateway.
    is_taken: bool,
}

impl<'a> GatewayService<'a> {
    pub fn observe(
        cluster: &'a Cluster,
        gateway: &'a Object<spec::Gateway>,
    ) -> Result<Self, Undecodable> {
        let service_name = name(&gateway.name());
        let stored = cluster.get::<Service>(&service_name)?;
        let is_own = |service: &Arc<Service>| {
            owner_uid(&service.metadata, &gateway.meta.name) == Some(&gateway.meta.uid)
                || (is_orphan(&service.metadata) && !gateway.meta.is_terminating())
        };
        Ok(Self {
            is_taken: stored.as_ref().is_some_and(|service| !is_own(service)),
            service: stored.filter(is_own),
            cluster,
            gateway,
            name: service_name,
        })
    }

    /// The Service's port with this number, or `None` if the Service is no longer a LoadBalancer.
    /// The node ports of an ExternalName Service are not validated, so a tenant could use that type
    /// to make the proxy listen on any port.
    fn port(&self, number: u16) -> Option<&ServicePort> {
        let spec = self.service.as_ref()?.spec.as_ref();
        let spec = spec.filter(|spec| spec.type_.as_deref() == Some("LoadBalancer"))?;
        let ports = spec.ports.as_ref()?;
        ports.iter().find(|port| port.port == i32::from(number))
    }

    pub fn node_port(&self, number: u16) -> Option<u16> {
        self.port(number)?.node_port?.try_into().ok()
    }

    pub fn addresses(&self) -> Vec<IpAddr> {
        let all = self
            .service
            .iter()
            .flat_map(|service| balancer::addresses(service));
        all.take(MAX_ADDRESSES).collect()
    }

    /// Which of the ports 80 and 443 the Service has on the nodes' addresses, shared or not.
    pub fn exclusive_or_shared_ports(&self) -> BTreeSet<Port> {
        let service = self.service.as_deref();
        service.map(shared_ports::held).unwrap_or_default()
    }

    /// The ports that the Service shares with the Ingresses.
    pub fn shared_ports(&self) -> BTreeSet<Port> {
        if !self.fits_proxy_ports() {
            return BTreeSet::new();
        }
        let service = self.service.as_deref();
        service.map(balancer::shared_ports).unwrap_or_default()
    }

    /// Whether the Service uses port 80 or 443 on the nodes' addresses without sharing it.
    pub fn has_exclusive_port(&self) -> bool {
        let Some(service) = self.service.as_deref() else {
            return false;
        };
        let exclusive_ports = balancer::exclusive_ports(service);
        !exclusive_ports.is_disjoint(&self.exclusive_or_shared_ports())
    }

    /// Whether the listeners fit the proxy's own ports, of which 80 is plain HTTP and 443 is TLS.
    fn fits_proxy_ports(&self) -> bool {
        let mut listeners = self.gateway.spec.listeners.iter();
        listeners.all(|listener| match listener.mode() {
            Some(Mode::Http) => listener.port != 443,
            Some(Mode::Https | Mode::Passthrough | Mode::Terminate) => listener.port != 80,
            None => true,
        })
    }

    /// The addresses in the Gateway's `spec.addresses`.
    fn requested_addresses(&self) -> Vec<&str> {
        let values = self
            .gateway
            .spec
            .addresses
            .iter()
            .map(|address| address.value.as_str());
        values.filter(|value| !value.is_empty()).collect()
    }

    /// The reason why clients cannot reach the Gateway at these ports yet, if any.
    pub fn problem(
        &self,
        ports: &BTreeSet<u16>,
        context: &ReconcileContext<'_>,
    ) -> Option<Problem> {
        let (name, addresses) = (&self.name.name, self.addresses());
        let condition = self.service.as_deref().and_then(balancer::condition);
        let balancer_message = condition.map_or("waiting for a load balancer", |condition| {
            &condition.message
        });
        let is_assigned = |text: &&str| text.parse().is_ok_and(|ip| addresses.contains(&ip));
        let (reason, why) = if self.is_taken {
            ("NoResources", "it exists, and is not this Gateway's")
        } else if let Some(message) = last_write_error(context) {
            ("NoResources", message)
        } else if ports.iter().any(|port| self.node_port(*port).is_none()) {
            ("Pending", "it is being written")
        } else if !self.requested_addresses().iter().all(is_assigned) {
            ("AddressNotUsable", balancer_message)
        } else if addresses.is_empty() {
            ("AddressNotAssigned", balancer_message)
        } else {
            return None;
        };
        Some(problem(reason, format!("Service {name}: {why}")))
    }

    /// Creates or updates the Service with these ports. Its EndpointSlices are written only once
    /// the Service exists, because they need its UID and its node ports.
    pub fn reconcile(&self, ports: &BTreeSet<u16>) -> Result<Vec<Action>, Undecodable> {
        if self.is_taken || self.service.as_deref().is_some_and(is_terminating) {
            return Ok(Vec::new());
        }
        let wanted = self.wanted(ports);
        let Some(stored) = &self.service else {
            return Ok(vec![Action::create(&wanted)]);
        };
        let mut actions = Vec::new();
        if **stored != wanted {
            actions.push(Action::update(&wanted));
        }
        actions.extend(self.reconcile_slices(stored)?);
        Ok(actions)
    }

    /// Writes the EndpointSlices, which list the nodes that are selected to run the proxy.
    fn reconcile_slices(&self, service: &Service) -> Result<Vec<Action>, Undecodable> {
        let selector = ingress::proxy_node_selector(self.cluster).unwrap_or_else(Selector::nothing);
        let all_nodes = self.cluster.view::<Summaries<ProxyNode>>();
        let selected_nodes = all_nodes
            .iter()
            .filter(|(_, proxy)| selector.matches(&proxy.labels))
            .map(|(node, proxy)| (node.name.as_str(), proxy.addresses.as_slice()));
        let proxies = Proxies {
            manager: "gateway.caravel.io",
            port: |service_port| service_port.node_port,
            nodes: selected_nodes.take(MAX_NODES).collect(),
        };
        proxies.slices(self.cluster, service)
    }

    /// The desired Service: the stored one, if any, with the fields that this controller sets.
    fn wanted(&self, ports: &BTreeSet<u16>) -> Service {
        let gateway = &self.gateway.meta;
        let mut service = self.service.as_deref().cloned().unwrap_or_default();
        let metadata = &mut service.metadata;
        self.set_labels_and_annotations(metadata);
        metadata.namespace = Some(self.name.namespace.clone());
        metadata.name = Some(self.name.name.clone());
        set_controller(
            metadata,
            &format!("{GROUP}/v1"),
            "Gateway",
            &gateway.name,
            &gateway.uid,
        );
        let spec = service.spec.get_or_insert_default();
        spec.type_ = Some("LoadBalancer".to_owned());
        spec.selector = None;
        spec.external_traffic_policy = Some("Local".to_owned());
        spec.allocate_load_balancer_node_ports = Some(true);
        spec.ip_family_policy
            .get_or_insert_with(|| "PreferDualStack".to_owned());
        // An existing port is copied, so that it keeps its node port.
        let service_port = |number: &u16| {
            self.port(*number).cloned().unwrap_or_else(|| ServicePort {
                name: Some(format!("port-{number}")),
                port: (*number).into(),
                ..ServicePort::default()
            })
        };
        spec.ports = Some(ports.iter().map(service_port).collect());
        service
    }

    /// Replaces the labels and annotations that this controller has set earlier. So a label that
    /// was dropped from the Gateway disappears, and other clients' labels stay.
    fn set_labels_and_annotations(&self, metadata: &mut ObjectMeta) {
        let gateway_name = &self.gateway.meta.name;
        let infrastructure = &self.gateway.spec.infrastructure;
        let mut labels = infrastructure.labels.clone();
        let mut annotations = infrastructure.annotations.clone();
        let label_errors = names::label_value(gateway_name);
        if label_errors.is_empty() {
            labels.insert(GATEWAY_NAME_LABEL.to_owned(), gateway_name.clone());
        }
        let addresses = self.requested_addresses();
        if !addresses.is_empty() {
            annotations.insert(REQUESTED.to_owned(), addresses.join(","));
        }
        if self.fits_proxy_ports() {
            annotations.insert(shared_ports::ANNOTATION.to_owned(), "true".to_owned());
        }
        let new_keys = Vec::from_iter(labels.keys().chain(annotations.keys()).cloned());
        annotations.insert(MANAGED_KEYS.to_owned(), new_keys.join(","));

        let old_keys: Vec<String> = match annotation(metadata, MANAGED_KEYS) {
            Some(list) => list.split(',').map(str::to_owned).collect(),
            None => Vec::new(),
        };
        replace_entries(&mut metadata.labels, &old_keys, labels);
        replace_entries(&mut metadata.annotations, &old_keys, annotations);
    }
}

/// Removes `old_keys` from `map`, and adds `new_entries`. An empty map becomes `None`.
fn replace_entries(
    map: &mut Option<BTreeMap<String, String>>,
    old_keys: &[String],
    new_entries: BTreeMap<String, String>,
) {
    let mut entries = map.take().unwrap_or_default();
    entries.retain(|key, _| !old_keys.contains(key));
    entries.extend(new_entries);
    *map = (!entries.is_empty()).then_some(entries);
}

/// The error message, if the Gateway's previous reconcile failed to create or update the Service. A
/// conflict is not reported, because a retry resolves it.
fn last_write_error<'a>(context: &'a ReconcileContext<'_>) -> Option<&'a str> {
    let (_, error) = context.last.refused.iter().find(|(attempt, _)| {
        let is_create = attempt.target::<Service>(Verb::Create).is_some();
        let is_update = attempt.target::<Service>(Verb::Update).is_some();
        is_create || is_update
    })?;
    (!error.is_conflict()).then_some(error.message.as_str())
}
