//! The event handlers of the Gateway controller. Each handler returns the keys of the Gateways,
//! routes and policies that a change affects. The caller enqueues (*wakes*) those keys.
//!
//! To find them, an index maps each referenced object to the objects that refer to it. The index's
//! keys are called *terms*, such as `Service/shop/web`.

use std::collections::BTreeSet;
use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_gateway::config::Config;
use caravel_ingress_rules::{CLASS, Rules};
use caravel_store::Entry;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::Ingress;
use serde_json::Value;

use super::condition::items;
use super::configs::{PublishedConfigs, StoredConfig};
use super::object::{GROUP, Kind};
use super::service::{self, ProxyNode};
use crate::cluster::Cluster;
use crate::engine::controller::Changed;
use crate::network::shared_ports::{self, SharedPortClaims};
use crate::query::summary::{
    Summary as _, before_and_after, entries_before_and_after, fields_changed,
};

/// The fields that hold references, at any depth of a spec, and the kind that each refers to.
const REFERENCES: &[(&str, &str)] = &[
    ("parentRefs", "Gateway"),
    ("backendRefs", "Service"),
    ("backendRef", "Service"),
    ("targetRefs", "Service"),
    ("certificateRefs", "Secret"),
    ("clientCertificateRef", "Secret"),
    ("caCertificateRefs", "ConfigMap"),
];

pub fn term(kind: &str, name: &ObjectName) -> String {
    format!("{kind}/{}/{}", name.namespace, name.name)
}

/// The term that links ReferenceGrants with the objects that need a grant. The term stands for
/// references into `namespace` from objects of `from_kind` in `from_namespace`.
pub fn grant_term(namespace: &str, from_kind: &str, from_namespace: &str) -> String {
    format!("grant/{namespace}/{from_kind}/{from_namespace}")
}

fn text<'a>(object: &'a Value, field: &str) -> Option<&'a str> {
    object[field].as_str()
}

/// The terms under which an object is indexed: its namespace, every object that it refers to, and
/// the grants that it gives or needs. An HTTPRoute in `shop` has these terms if its parent is the
/// Gateway `shop/public` and its backend is the Service `data/api`:
///
/// ```text
/// Namespace//shop   Gateway/shop/public   Service/data/api   grant/data/HTTPRoute/shop
/// ```
///
/// The first term has `//` because a Namespace is itself in no namespace. The ReferenceGrant in
/// `data` that allows this backend has the last term too.
fn terms(entry: &Arc<Entry>) -> Vec<String> {
    let object: Value = serde_json::from_slice(&entry.json).unwrap_or_default();
    let (spec, own_namespace) = (&object["spec"], entry.meta.namespace.as_str());
    let kind = text(&object, "kind").unwrap_or_default();
    let mut terms = BTreeSet::from([term("Namespace", &ObjectName::cluster(own_namespace))]);
    // A Gateway also depends on its class, and on the Service that is created for the Gateway.
    if let Some(class) = text(spec, "gatewayClassName") {
        terms.insert(term("GatewayClass", &ObjectName::cluster(class)));
        terms.insert(term("Service", &service::name(&entry.key.object())));
    }
    // Only a ReferenceGrant has `from`.
    for from in items(&spec["from"]) {
        let field = |name| text(from, name).unwrap_or_default();
        terms.insert(grant_term(own_namespace, field("kind"), field("namespace")));
    }
    // Walk the whole spec. Each value is paired with the name of its field, and the items of a list
    // get the name of the list.
    let mut pending = vec![("", spec)];
    while let Some((field, value)) = pending.pop() {
        pending.extend(items(value).map(|item| (field, item)));
        let Some(fields) = value.as_object() else {
            continue;
        };
        pending.extend(fields.iter().map(|(name, value)| (name.as_str(), value)));
        if let Some((_, target_kind)) = REFERENCES.iter().find(|(name, _)| *name == field) {
            let namespace = text(value, "namespace").unwrap_or(own_namespace);
            let name = ObjectName::new(namespace, text(value, "name").unwrap_or_default());
            terms.insert(term(target_kind, &name));
            if namespace != own_namespace {
                terms.insert(grant_term(namespace, kind, own_namespace));
            }
        }
    }
    terms.into_iter().collect()
}

/// The objects of one kind that are indexed under `term`.
pub fn search(cluster: &Cluster, kind: Kind, term: &str) -> Vec<Arc<Entry>> {
    let Some(resource_type) = kind.resource_type(cluster) else {
        return Vec::new();
    };
    let found = cluster.search(&resource_type, "references", &terms, term);
    found.cloned().collect()
}

/// The keys of the objects of one kind that are indexed under `term`.
fn search_keys(cluster: &Cluster, kind: Kind, term: &str) -> Vec<ObjectName> {
    let found = search(cluster, kind, term);
    found
        .iter()
        .map(|entry| kind.key(&entry.key.object()))
        .collect()
}

/// The keys of the objects of all kinds that are indexed under `term`.
fn referrers(cluster: &Cluster, term: &str) -> Vec<ObjectName> {
    let of_kind = |kind: Kind| {
        let found = search(cluster, kind, term).into_iter();
        found.map(move |entry| kind.key(&entry.key.object()))
    };
    Kind::all().flat_map(of_kind).collect()
}

/// The objects that have a term in common with `entry`, among the terms that begin with `prefix`.
fn with_common_term(cluster: &Cluster, entry: &Arc<Entry>, prefix: &str) -> Vec<ObjectName> {
    let shared = terms(entry)
        .into_iter()
        .filter(|term| term.starts_with(prefix));
    shared.flat_map(|term| referrers(cluster, &term)).collect()
}

/// The kind of the changed object, or `None` if it does not belong to the Gateway API.
fn gateway_api_kind(changed: &Changed<'_>) -> Option<Kind> {
    // The prefix of the object's key in the store ends with `GROUP/PLURAL/`.
    let mut segments = changed.entry.key.kind_prefix().rsplit('/').skip(1);
    let plural = segments.next()?;
    let group = segments.next()?;
    if group != GROUP {
        return None;
    }
    Kind::of_plural(plural)
}

/// Wakes a changed object of the Gateway API. If the object was created or deleted, or its spec has
/// changed, also wakes the objects that depend on it.
pub fn of_custom_resource(changed: &Changed<'_>) -> Vec<ObjectName> {
    let Some(kind) = gateway_api_kind(changed) else {
        return Vec::new();
    };
    let (cluster, name) = (changed.cluster, changed.name());
    let mut keys = vec![kind.key(&name)];
    // The same UID and generation mean that only the status or the metadata has changed.
    let [before, after] = entries_before_and_after(changed)
        .map(|entry| entry.map(|entry| (&entry.meta.uid, entry.meta.generation)));
    if before == after {
        return keys;
    }
    let versions = entries_before_and_after(changed).into_iter().flatten();
    match kind {
        // The Gateways of the class, and their routes.
        Kind::GatewayClass => {
            for gateway in search(cluster, Kind::Gateway, &term(kind.name(), &name)) {
                let gateway = gateway.key.object();
                keys.extend(referrers(cluster, &term("Gateway", &gateway)));
                keys.push(Kind::Gateway.key(&gateway));
            }
        }
        // The Gateway's routes.
        Kind::Gateway => keys.extend(referrers(cluster, &term(kind.name(), &name))),
        // The objects that need the grant, in its old or its new version.
        Kind::ReferenceGrant => {
            keys.extend(versions.flat_map(|entry| with_common_term(cluster, entry, "grant/")))
        }
        // The routes to the policy's Services, and the other policies for those Services.
        Kind::BackendTlsPolicy => {
            keys.extend(versions.flat_map(|entry| with_common_term(cluster, entry, "Service/")))
        }
        // Other objects depend only on the route's ConfigMap, which `of_config_map` handles.
        Kind::HttpRoute | Kind::GrpcRoute | Kind::TlsRoute => {}
    }
    keys
}

/// Wakes the built-in GatewayClass when the CRD of GatewayClasses changes.
pub fn of_crd(changed: &Changed<'_>) -> Vec<ObjectName> {
    let is_of_classes = changed.meta().name.strip_prefix("gatewayclasses.") == Some(GROUP);
    Vec::from_iter(is_of_classes.then(|| Kind::GatewayClass.key(&ObjectName::cluster(CLASS))))
}

/// Wakes the Gateway that controls the changed object.
fn of_owned(changed: &Changed<'_>) -> Vec<ObjectName> {
    let versions = entries_before_and_after(changed).into_iter().flatten();
    let owners = versions.filter_map(|entry| entry.meta.controller());
    let gateways =
        owners.filter(|owner| owner.kind == "Gateway" && owner.api_version.starts_with(GROUP));
    let name = |name: &str| ObjectName::new(&changed.meta().namespace, name);
    gateways
        .map(|owner| Kind::Gateway.key(&name(&owner.name)))
        .collect()
}

/// Wakes the Gateway of an EndpointSlice. The slice is owned by the Gateway's Service, and is named
/// after that Service.
pub fn of_slice(changed: &Changed<'_>) -> Vec<ObjectName> {
    let slice = changed.name();
    let Some((service_name, "ipv4" | "ipv6")) = slice.name.rsplit_once('-') else {
        return Vec::new();
    };
    let service = ObjectName {
        name: service_name.to_owned(),
        namespace: slice.namespace,
    };
    search_keys(changed.cluster, Kind::Gateway, &term("Service", &service))
}

/// Wakes the objects that refer to the Service, if its type or ports have changed. If a Gateway
/// owns the Service, any change wakes that Gateway.
pub fn of_service(changed: &Changed<'_>) -> Vec<ObjectName> {
    let mut keys = referrers(changed.cluster, &term("Service", &changed.name()));
    let type_and_ports = |service: &Service| {
        service
            .spec
            .as_ref()
            .map(|spec| (spec.type_.clone(), spec.ports.clone()))
    };
    // The fields are compared only if some object refers to the Service.
    if !keys.is_empty() && !fields_changed(changed, type_and_ports) {
        keys.clear();
    }
    // Wake the owner's routes too if the Service has gained or lost the nodes' port 80 or 443.
    let gateways = of_owned(changed);
    if !gateways.is_empty() && fields_changed(changed, shared_ports::held) {
        for (_, gateway) in gateways.iter().filter_map(Kind::of_key) {
            keys.extend(referrers(changed.cluster, &term("Gateway", &gateway)));
        }
    }
    keys.extend(gateways);
    keys
}

/// Wakes the Gateways and routes that compete with the Ingress for a host that was added to the
/// Ingress or removed from it.
pub fn of_ingress(changed: &Changed<'_>) -> Vec<ObjectName> {
    // These are the hostnames that Gateways and routes claim on ports shared with the Ingresses.
    let port_claims = changed.cluster.view::<SharedPortClaims>();
    if port_claims.0.is_empty() {
        return Vec::new();
    }
    let rules = before_and_after::<Ingress>(changed).map(|ingress| Rules::of(&*ingress?));
    let [before, after] = rules
        .each_ref()
        .map(|rules| rules.as_ref().map(Rules::hosts).unwrap_or_default());
    let changed_hosts = before.symmetric_difference(&after);
    let claims = changed_hosts.flat_map(|host| port_claims.0.claims(host));
    claims.map(|claim| (*claim.source).clone()).collect()
}

pub fn of_secret(changed: &Changed<'_>) -> Vec<ObjectName> {
    search_keys(
        changed.cluster,
        Kind::Gateway,
        &term("Secret", &changed.name()),
    )
}

/// Wakes the objects that depend on a ConfigMap. It may be a CA bundle, or the config in which the
/// controller publishes a resolved Gateway or route to the proxies.
pub fn of_config_map(changed: &Changed<'_>) -> Vec<ObjectName> {
    let (cluster, config_map_term) = (changed.cluster, term("ConfigMap", &changed.name()));
    let mut keys = referrers(cluster, &config_map_term);
    // A route uses a CA bundle indirectly, through the policy of one of its Services.
    for policy in search(cluster, Kind::BackendTlsPolicy, &config_map_term) {
        keys.extend(with_common_term(cluster, &policy, "Service/"));
    }
    // For a published config, wake the Gateway or route that it describes.
    for stored in entries_before_and_after(changed)
        .into_iter()
        .flatten()
        .filter_map(StoredConfig::of)
    {
        keys.push(stored.source);
        // The statuses of a route's Gateways and BackendTLSPolicies depend on its config too.
        let Some(Config::Route(route)) = stored.config else {
            continue;
        };
        keys.extend(
            route
                .parents
                .iter()
                .map(|parent| Kind::Gateway.key(&parent.gateway)),
        );
        for service in &route.services {
            let service_term = term("Service", &service.name);
            keys.extend(search_keys(cluster, Kind::BackendTlsPolicy, &service_term));
        }
    }
    keys
}

/// Wakes a namespace's objects when its labels change, since listeners select namespaces by label.
pub fn of_namespace(changed: &Changed<'_>) -> Vec<ObjectName> {
    let [before, after] =
        entries_before_and_after(changed).map(|entry| entry.map(|entry| &entry.meta.labels));
    if before == after {
        return Vec::new();
    }
    referrers(changed.cluster, &term("Namespace", &changed.name()))
}

fn published_gateways(cluster: &Cluster) -> Vec<ObjectName> {
    let configs = cluster.view::<PublishedConfigs>();
    configs
        .gateways()
        .map(|name| Kind::Gateway.key(name))
        .collect()
}

/// Wakes all Gateways when a node that can run the proxy appears, disappears, or changes its
/// addresses or labels.
pub fn of_node(changed: &Changed<'_>) -> Vec<ObjectName> {
    if Kind::Gateway.resource_type(changed.cluster).is_some() && ProxyNode::has_changed(changed) {
        published_gateways(changed.cluster)
    } else {
        Vec::new()
    }
}

/// Wakes all Gateways, since the IngressClass selects the nodes that run the proxy.
pub fn of_ingress_class(changed: &Changed<'_>) -> Vec<ObjectName> {
    published_gateways(changed.cluster)
}
