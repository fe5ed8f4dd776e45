//! The leader's part of the built-in Ingress controller: it maintains the built-in IngressClass,
//! and the addresses in the status of that class's Ingresses. Each reconcile handles either the
//! class or one Ingress.
//!
//! Whenever an Ingress or its status is written, the API server updates these annotations of the
//! Ingress, which the nodes' proxies read:
//!
//! - The *claims* record when the Ingress first named each host. The namespace with the earliest
//!   claim owns the host.
//! - The *limit* is the number of the Ingress's rules that fit into the namespace's memory *budget*
//!   in the proxies. Snippets and server aliases (*extras*) have a separate budget.
//! - The *alias* records that the Ingress's class is another IngressClass that names the built-in
//!   controller.
//!
//! If these annotations are outdated, this controller writes the status just to have them updated.
//!
//! `is_ours` tells from an Ingress alone whether it has the built-in class or a recorded alias.
//! `is_served` tells from the current IngressClasses whether a class should be served.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::sync::Arc;

use caravel_api::storage::annotation;
use caravel_api::{ObjectName, Selector};
use caravel_ingress_rules::{
    CLASS, NODE_SELECTOR, budget, claims, extras, gateways, is_built_in, is_ours, node_selector,
    served,
};
use caravel_ingress_rules::{SERVE_TRAEFIK, TRAEFIK, is_served};
use caravel_ingress_rules::{class_name, has_our_controller, settings::Settings};
use caravel_store::{Entry, Index, Undecodable};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{
    Ingress, IngressClass, IngressClassSpec, IngressLoadBalancerIngress, IngressLoadBalancerStatus,
};

use super::discovery::proxy_endpoints::MAX_NODES;
use super::gateway::configs::PublishedConfigs;
use super::ingress_address;
use super::ingress_nodes::{self, ProxyAddresses};
use super::ingress_routes::IngressRoutes;
use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, on};
use crate::engine::writes::action::{Action, Plan};
use crate::query::summary::{Summaries, Summary, before_and_after};

pub const CONTROLLER: Controller = Controller {
    name: "ingress",
    identity: "ingress-controller",
    workers: 4,
    // For each watched kind, the function that maps a change to the keys to reconcile.
    wakes: &[
        // This namespace always exists, so it triggers the first reconcile.
        on::<Namespace>(|changed| Vec::from_iter((changed.meta().name == "default").then(key))),
        on::<IngressClass>(of_class),
        on::<Ingress>(of_ingress),
        on::<Node>(of_node),
        on::<Service>(of_service),
        on::<EndpointSlice>(|changed| {
            let (meta, own) = (changed.meta(), ingress_address::name());
            let is_own = meta.namespace == own.namespace && meta.name.starts_with(&own.name);
            Vec::from_iter(is_own.then(key))
        }),
        on::<ConfigMap>(|changed| {
            Vec::from_iter(gateways::is_gateway_config(changed.meta()).then(key))
        }),
    ],
    reconcile,
};

const IS_DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";
/// While the class has this annotation, the controller decides whether it is the default class. The
/// class is the default unless another class is marked as the default, or a class of another
/// controller exists.
const AUTOMATIC: &str = "ingress.caravel.io/default-if-only-class";

/// The work queue key of the class.
fn key() -> ObjectName {
    ObjectName::cluster(CLASS)
}

/// The Ingresses of the built-in class, in key order.
pub(super) fn built_in(cluster: &Cluster) -> impl Iterator<Item = &Arc<Entry>> {
    // The index only marks a subset, so all its Ingresses are stored under the empty term.
    static BUILT_IN: Index<Ingress> =
        Index::new(|ingress| Vec::from_iter(is_ours(ingress).then(String::new)));
    cluster.lookup(&BUILT_IN, None, "")
}

/// Enqueues the built-in class, and the Ingresses that a change of an IngressClass affects.
fn of_class(changed: &Changed<'_>) -> Vec<ObjectName> {
    static OF_OTHER_CLASS: Index<Ingress> = Index::new(|ingress| {
        let other = class_name(ingress).filter(|name| *name != CLASS);
        Vec::from_iter(other.map(str::to_owned))
    });
    let (mut keys, name) = (vec![key()], &changed.meta().name);
    if name == CLASS {
        keys.extend(outdated(changed.cluster));
    }
    // An alias works only while the built-in class exists, so a change to that class affects the
    // Ingresses of all aliases. The same holds for the class `traefik`, which is served while no
    // IngressClass has that name. (`small` lists all objects of a kind that has only few.)
    let classes = changed.cluster.small::<IngressClass>(None);
    let aliases = classes.filter(|class| name == CLASS && has_our_controller(class));
    let aliases = aliases.filter_map(|class| class.metadata.name.clone());
    let undefined = (name == CLASS).then(|| TRAEFIK.to_owned());
    for class in aliases.chain(undefined).chain([name.clone()]) {
        let ingresses = changed.cluster.lookup(&OF_OTHER_CLASS, None, &class);
        keys.extend(ingresses.map(|entry| entry.key.object()));
    }
    keys
}

/// Reacts to the LoadBalancer Service that gives all built-in Ingresses one address. The module
/// `ingress_address` maintains that Service.
fn of_service(changed: &Changed<'_>) -> Vec<ObjectName> {
    if changed.name() != ingress_address::name() {
        return Vec::new();
    }
    [vec![key()], outdated(changed.cluster)].concat()
}

/// Enqueues the Ingress. If the change has freed some of the namespace's budget, also enqueues the
/// namespace's Ingresses that did not fit into the budget.
fn of_ingress(changed: &Changed<'_>) -> Vec<ObjectName> {
    static LIMITED: Index<Ingress> = Index::new(|ingress| {
        let is_limited = served::limit(ingress).is_some() || served::extras_are_disabled(ingress);
        Vec::from_iter(is_limited.then(String::new))
    });
    let mut keys = vec![changed.name()];
    let namespace = &changed.meta().namespace;
    let mut limited = changed
        .cluster
        .lookup(&LIMITED, Some(namespace), "")
        .peekable();
    if limited.peek().is_some() {
        let [before, after] = before_and_after::<Ingress>(changed).map(|ingress| {
            ingress.map_or((0, 0), |ingress| {
                (budget::cost(&ingress), extras::cost(&ingress))
            })
        });
        if after.0 < before.0 || after.1 < before.1 {
            keys.extend(limited.map(|entry| entry.key.object()));
        }
    }
    keys
}

fn of_node(changed: &Changed<'_>) -> Vec<ObjectName> {
    if !ProxyAddresses::has_changed(changed) {
        return Vec::new();
    }
    let nodes = changed.cluster.view::<Summaries<ProxyAddresses>>();
    let Some(selector) = selector(changed.cluster) else {
        return Vec::new();
    };
    let selected = nodes
        .iter()
        .filter(|(_, node)| selector.matches(&node.labels));
    // A status lists only the first `MAX_NODES` nodes by name, so a change to a later node does not
    // matter. But a node behind NAT may be left out, which makes room for a later node. So the
    // change is ignored only if none of the first nodes may be behind NAT.
    let last_listed = selected
        .take_while(|(_, node)| !node.may_be_behind_nat)
        .nth(MAX_NODES - 1);
    if last_listed.is_some_and(|(last, _)| last.name < changed.meta().name) {
        return Vec::new();
    }
    [vec![key()], outdated(changed.cluster)].concat()
}

/// The built-in Ingresses whose status has outdated addresses.
fn outdated(cluster: &Cluster) -> Vec<ObjectName> {
    static BY_ADDRESSES: Index<Ingress> = Index::new(|ingress| {
        Vec::from_iter(is_ours(ingress).then(|| digest(status_addresses(ingress))))
    });
    let Some(selector) = selector(cluster) else {
        return Vec::new();
    };
    let current = digest(&addresses(cluster, &selector));
    // The two ranges cover every hexadecimal digest except `current`: `after` sorts directly after
    // it, and "g" after all digests.
    let after = format!("{current}0");
    let lower = cluster.lookup_range(&BY_ADDRESSES, ""..current.as_str());
    let higher = cluster.lookup_range(&BY_ADDRESSES, after.as_str().."g");
    lower
        .chain(higher)
        .map(|entry| entry.key.object())
        .collect()
}

/// A hash of the addresses, as sixteen hexadecimal digits.
fn digest(addresses: &[IngressLoadBalancerIngress]) -> String {
    let mut hasher = DefaultHasher::new();
    for address in addresses {
        (&address.ip, &address.hostname, address.ports.is_some()).hash(&mut hasher);
    }
    format!("{:016x}", hasher.finish())
}

/// The selector of the nodes that serve Ingresses, or `None` without the built-in class.
pub(super) fn selector(cluster: &Cluster) -> Option<Selector> {
    let class = cluster.get::<IngressClass>(&key()).ok().flatten()?;
    is_built_in(&class).then(|| node_selector(&class))
}

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let is_enabled = context.settings.ingress;
    if key.namespace.is_empty() {
        return reconcile_class(cluster, is_enabled, &context.settings.ingress_nodes);
    }
    let Some(selector) = selector(cluster).filter(|_| is_enabled) else {
        return Ok(Plan::nothing());
    };
    let Some(ingress) = cluster.get::<Ingress>(key)? else {
        return Ok(Plan::nothing());
    };
    let find = |name: &str| cluster.get::<IngressClass>(&ObjectName::cluster(name));
    if !is_served(class_name(&ingress).unwrap_or_default(), find)? {
        // If the Ingress is still recorded as ours, its alias class has been deleted or given to
        // another controller. Clear its addresses.
        let update = is_ours(&ingress).then(|| with_addresses(&ingress, &[]));
        return Ok(Plan::of(Vec::from_iter(update)));
    }
    let addresses = addresses(cluster, &selector);
    // The recorded limit is outdated if budget has become free since, or if concurrent writes were
    // each granted the same free part.
    let others = cluster.view::<IngressRoutes>().0.cost_of_others(key);
    let other_extras = cluster.view::<IngressRoutes>().0.extras_of_others(key);
    let is_outdated = budget::limit(&ingress, Some(&ingress), others) != served::limit(&ingress)
        || extras::exceed_budget(&ingress, other_extras) != served::extras_are_disabled(&ingress)
        // A claim is new until a later write has recorded its revision.
        || claims::has_new(&ingress)
        || !is_ours(&ingress)
        || status_addresses(&ingress) != addresses;
    let update = is_outdated.then(|| with_addresses(&ingress, &addresses));
    Ok(Plan::of(Vec::from_iter(update)))
}

fn reconcile_class(
    cluster: &Cluster,
    is_enabled: bool,
    nodes: &Selector,
) -> Result<Plan, Undecodable> {
    let mut plan = Plan::nothing();
    let stored = cluster.get::<IngressClass>(&key())?;
    let settings = stored.as_deref().filter(|_| is_enabled).map(Settings::of);
    // The class can request a LoadBalancer Service with one address for all proxies.
    let address = settings.and_then(|(settings, _)| settings.address);
    let summaries = cluster.view::<Summaries<ProxyAddresses>>();
    let proxies = summaries
        .iter()
        .filter(|(_, proxy)| nodes.matches(&proxy.labels));
    let proxies = proxies.map(|(node, proxy)| (node.name.as_str(), proxy.internal.as_slice()));
    let proxies = proxies.take(address.as_ref().map_or(0, |_| MAX_NODES));
    let service_actions =
        ingress_address::reconcile(cluster, address.as_deref(), proxies.collect())?;
    let Some(class) = stored
        .or_else(|| is_enabled.then(new_class))
        .filter(|class| is_built_in(class))
    else {
        return Ok(Plan::of(service_actions));
    };
    if !is_enabled {
        let ingresses = built_in(cluster).filter_map(|entry| entry.decode::<Ingress>().ok());
        let outdated = ingresses
            .filter(|ingress| !status_addresses(ingress).is_empty() || claims::has_new(ingress));
        plan.actions
            .extend(outdated.map(|ingress| with_addresses(&ingress, &[])));
        plan.push(Action::delete(&*class));
        plan.actions.extend(service_actions);
        return Ok(plan);
    }
    let mut wanted = (*class).clone();
    if annotation(&class.metadata, AUTOMATIC) == Some("true") {
        let is_only = cluster.small::<IngressClass>(None).all(|class| {
            let is_default = annotation(&class.metadata, IS_DEFAULT) == Some("true");
            is_built_in(&class) || has_our_controller(&class) && !is_default
        });
        let annotations = wanted.metadata.annotations.get_or_insert_default();
        annotations.insert(IS_DEFAULT.to_owned(), is_only.to_string());
    }
    let has_gateways = cluster
        .view::<PublishedConfigs>()
        .gateways()
        .next()
        .is_some();
    for (key, value) in [
        (
            NODE_SELECTOR,
            (!nodes.is_empty()).then(|| nodes.to_string()),
        ),
        (gateways::IN_USE, has_gateways.then(|| "true".to_owned())),
    ] {
        if let Some(value) = value {
            let annotations = wanted.metadata.annotations.get_or_insert_default();
            annotations.insert(key.to_owned(), value);
        } else if let Some(annotations) = &mut wanted.metadata.annotations {
            annotations.remove(key);
        }
    }
    if class.metadata.resource_version.is_none() {
        plan.push(Action::create(&wanted));
    } else if wanted != *class {
        plan.push(Action::update(&wanted));
    }
    plan.actions.extend(service_actions);
    Ok(plan)
}

fn new_class() -> Arc<IngressClass> {
    let mut class = IngressClass::default();
    class.metadata.name = Some(CLASS.to_owned());
    // Only a new class gets `SERVE_TRAEFIK`. An upgraded cluster keeps its old class, and so does
    // not suddenly serve the Ingresses of the class `traefik`.
    let annotations = [AUTOMATIC, SERVE_TRAEFIK].map(|key| (key.to_owned(), "true".to_owned()));
    class.metadata.annotations = Some(annotations.into());
    class.spec = Some(IngressClassSpec {
        controller: Some(caravel_ingress_rules::CONTROLLER.to_owned()),
        parameters: None,
    });
    Arc::new(class)
}

fn addresses(cluster: &Cluster, selector: &Selector) -> Vec<IngressLoadBalancerIngress> {
    let nodes = cluster.view::<Summaries<ProxyAddresses>>();
    let selected = || nodes.values().filter(|node| selector.matches(&node.labels));
    let load_balancer_ips = ingress_address::assigned(cluster);
    let ips: BTreeSet<_> = if load_balancer_ips.is_empty() {
        ingress_nodes::listed(selected)
    } else {
        load_balancer_ips.iter().collect()
    };
    let entry = |ip: &IpAddr| IngressLoadBalancerIngress {
        ip: Some(ip.to_string()),
        ..IngressLoadBalancerIngress::default()
    };
    ips.into_iter().map(entry).collect()
}

fn status_addresses(ingress: &Ingress) -> &[IngressLoadBalancerIngress] {
    let status = ingress.status.as_ref();
    let addresses = status.and_then(|status| status.load_balancer.as_ref()?.ingress.as_deref());
    addresses.unwrap_or_default()
}

fn with_addresses(ingress: &Ingress, addresses: &[IngressLoadBalancerIngress]) -> Action {
    let mut ingress = ingress.clone();
    ingress.status.get_or_insert_default().load_balancer = Some(IngressLoadBalancerStatus {
        ingress: (!addresses.is_empty()).then(|| addresses.to_vec()),
    });
    Action::update_status(&ingress)
}

#[cfg(test)]
mod tests {
    use crate::settings::Settings;
    use crate::testing::{cluster, decide};

    #[tokio::test]
    async fn the_class_is_maintained_and_only_its_ingresses_get_addresses() {
        let class = |name: &str, controller: &str| {
            let annotations = format!(
                "{{{}: 'true', {}: 'true'}}",
                super::AUTOMATIC,
                super::IS_DEFAULT
            );
            format!(
                "{{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {{name: {name}, annotations: {annotations}}}, spec: {{controller: {controller}}}}}"
            )
        };
        let ingress = |class: &str| {
            format!(
                "{{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {{name: {class}, namespace: a}}, spec: {{ingressClassName: {class}}}}}"
            )
        };
        let node = |ready: &str| {
            format!(
                "{{apiVersion: v1, kind: Node, metadata: {{name: n1}}, status: {{addresses: [{{type: InternalIP, address: 192.0.2.1}}], conditions: [{{type: Ready, status: '{ready}'}}]}}}}"
            )
        };
        let ours = || class("caravel", "caravel.io/ingress");
        let alias = || class("nginx", "caravel.io/ingress").replace("'true'", "'false'");
        let recorded = || {
            let record = "annotations: {caravel.io/ingress-class-alias: nginx}, namespace";
            ingress("nginx").replace("namespace", record)
        };
        // `recorded` is an Ingress of the class `nginx` that already has the alias annotation.
        // Columns: whether the controller is enabled, the cluster's objects, and the planned
        // writes.
        for (enabled, objects, expected) in [
            (true, vec![], "create ingressclass caravel\n"),
            (true, vec![ours()], ""),
            (
                true,
                vec![ours(), class("nginx", "a/b")],
                "update ingressclass caravel\n",
            ),
            (
                true,
                vec![ours(), node("True"), ingress("caravel"), ingress("nginx")],
                "status ingress a/caravel\n",
            ),
            (
                true,
                vec![
                    ours().replace(
                        "annotations: {",
                        "annotations: {ingress.caravel.io/node-selector: edge, ",
                    ),
                    node("True"),
                    ingress("caravel"),
                ],
                "update ingressclass caravel\n",
            ),
            (true, vec![ours(), node("Unknown"), ingress("caravel")], ""),
            (
                true,
                vec![ours(), alias(), ingress("nginx")],
                "status ingress a/nginx\n",
            ),
            (true, vec![ours(), alias(), recorded()], ""),
            (true, vec![ours(), recorded()], "status ingress a/nginx\n"),
            (
                true,
                vec![ours().replace(
                    "annotations: {",
                    "annotations: {ingress.caravel.io/address: auto, ",
                )],
                "create service kube-system/caravel-ingress\n",
            ),
            (
                true,
                vec![class("caravel", "a/b"), node("True"), ingress("caravel")],
                "",
            ),
            (false, vec![ours()], "delete ingressclass caravel\n"),
            (false, vec![node("True"), ingress("caravel")], ""),
        ] {
            let settings = Settings {
                ingress: enabled,
                ..Settings::default()
            };
            let snapshot = cluster(&objects).await.0.snapshot();
            let plans = ["caravel", "a/caravel", "a/nginx"]
                .map(|key| decide(&super::CONTROLLER, &snapshot, key, &settings).to_string());
            assert_eq!(plans.concat(), expected, "{objects:?}");
        }
    }

    #[tokio::test]
    async fn the_class_traefik_is_served_while_nobody_defines_it() {
        let new = serde_json::to_string(&*super::new_class()).unwrap();
        let upgraded = new.replace(super::SERVE_TRAEFIK, "other");
        let traefik = "{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: traefik}, spec: {controller: traefik.io/ingress-controller}}";
        let unserved = "{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: web, namespace: a}, spec: {ingressClassName: traefik}}";
        let alias = "annotations: {caravel.io/ingress-class-alias: traefik}, namespace";
        let served = unserved.replace("namespace", alias);
        let settings = Settings {
            ingress: true,
            ..Settings::default()
        };
        for (objects, is_written) in [
            (vec![&*new, unserved], true),
            (vec![&*new, &*served], false),
            (vec![&*new, traefik, &*served], true),
            (vec![&*new, traefik, unserved], false),
            (vec![&*upgraded, unserved], false),
        ] {
            let snapshot = cluster(&objects).await.0.snapshot();
            let plan = decide(&super::CONTROLLER, &snapshot, "a/web", &settings);
            assert_eq!(!plan.actions.is_empty(), is_written, "{objects:?}");
        }
    }

    #[tokio::test]
    async fn an_ingress_is_rewritten_when_its_budget_annotations_are_outdated() {
        let class = "{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: caravel}, spec: {controller: caravel.io/ingress}}";
        let ingress = |name: &str, annotation: &str, path: &str| {
            let rule = format!(
                "{{host: {name}, http: {{paths: [{{path: '{path}', pathType: Exact, backend: {{}}}}]}}}}"
            );
            format!(
                "{{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {{name: {name}, namespace: a, annotations: {{{annotation}}}}}, spec: {{ingressClassName: caravel, rules: [{rule}]}}}}"
            )
        };
        let settings = Settings {
            ingress: true,
            ..Settings::default()
        };
        // `admitted` has recorded claims and no limit, so the whole Ingress is served.
        let (admitted, limited) = (
            "caravel.io/ingress-claims: r1x1",
            "caravel.io/ingress-served-rules: '0'",
        );
        let disabled = "caravel.io/ingress-extras-disabled: 'true'";
        let whole_budget = "/".repeat(super::budget::BUDGET / 32);
        // The columns are the path of another Ingress in the namespace, the annotation of this
        // Ingress, and the plan.
        for (other, annotation, expected) in [
            ("/", admitted, ""),
            ("/", disabled, "status ingress a/own\n"),
            ("/", limited, "status ingress a/own\n"),
            (whole_budget.as_str(), admitted, "status ingress a/own\n"),
            (whole_budget.as_str(), limited, ""),
            (whole_budget.as_str(), "", ""),
        ] {
            let objects = [
                class.to_owned(),
                ingress("other", "", other),
                ingress("own", annotation, "/"),
            ];
            let snapshot = cluster(&objects).await.0.snapshot();
            let plan = decide(&super::CONTROLLER, &snapshot, "a/own", &settings);
            assert_eq!(plan.to_string(), expected, "{annotation}");
        }
    }
}
