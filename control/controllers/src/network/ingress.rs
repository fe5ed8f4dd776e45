//! Maintains the built-in IngressClass, and the addresses in the status of that class's Ingresses.
//!
//! Another IngressClass that names the built-in controller is an *alias*, and its Ingresses are
//! served too. `is_built_in` is true only of the built-in class, and `has_our_controller` also of
//! an alias.
//!
//! On every write of an Ingress, the API server *records* three things in its annotations. When
//! one of them is outdated, this controller writes the status just to refresh it.
//!
//! - The alias that the Ingress uses. So `is_recorded_as_ours` says whether its class was served at
//!   the last write, while `is_served` says whether the class is served now.
//! - The revision that added each host. A new host has only a placeholder until the next write.
//! - How much of the Ingress fits into its namespace's two *budgets* for memory in the proxies: one
//!   for rules, and one for *extras*, which are snippets and the hosts in `server-alias`.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::sync::Arc;

use caravel_api::storage::annotation;
use caravel_api::{ObjectName, Selector};
use caravel_ingress_rules::budget::limit as computed_rule_limit;
use caravel_ingress_rules::claims::has_new as has_placeholder_revision;
use caravel_ingress_rules::served::limit as recorded_rule_limit;
use caravel_ingress_rules::{
    CLASS, NODE_SELECTOR, budget, extras, gateways, is_built_in, is_recorded_as_ours,
    node_selector, served,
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
        on::<Namespace>(of_namespace),
        on::<IngressClass>(of_class),
        on::<Ingress>(of_ingress),
        on::<Node>(of_node),
        on::<Service>(of_service),
        on::<EndpointSlice>(of_endpoint_slice),
        on::<ConfigMap>(|changed| class_key_if(gateways::is_gateway_config(changed.meta()))),
    ],
    reconcile,
};

const IS_DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";
/// While the class has this annotation, the controller sets `IS_DEFAULT` on it: to true, unless
/// another class is the default or belongs to another controller.
const AUTOMATIC: &str = "ingress.caravel.io/default-if-only-class";

/// The work queue key of the built-in class. All other keys are those of Ingresses.
fn class_key() -> ObjectName {
    ObjectName::cluster(CLASS)
}

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let is_enabled = context.settings.ingress;
    if key.namespace.is_empty() {
        reconcile_class(cluster, is_enabled, &context.settings.ingress_nodes)
    } else if is_enabled {
        reconcile_ingress(cluster, key)
    } else {
        Ok(Plan::nothing())
    }
}

fn reconcile_ingress(cluster: &Cluster, key: &ObjectName) -> Result<Plan, Undecodable> {
    let Some(proxy_nodes) = proxy_node_selector(cluster) else {
        return Ok(Plan::nothing());
    };
    let Some(ingress) = cluster.get::<Ingress>(key)? else {
        return Ok(Plan::nothing());
    };
    let find_class = |name: &str| cluster.get::<IngressClass>(&ObjectName::cluster(name));
    let is_class_served = is_served(class_name(&ingress).unwrap_or_default(), find_class)?;
    // The two differ if an alias has been created or deleted since the Ingress's last write.
    let was_class_served = is_recorded_as_ours(&ingress);
    let mut plan = Plan::nothing();
    if is_class_served {
        let addresses = current_addresses(cluster, &proxy_nodes);
        if has_outdated_budget_annotations(cluster, key, &ingress)
            || has_placeholder_revision(&ingress)
            || !was_class_served
            || status_addresses(&ingress) != addresses
        {
            plan.push(write_addresses(&ingress, &addresses));
        }
    } else if was_class_served {
        plan.push(write_addresses(&ingress, &[]));
    }
    Ok(plan)
}

/// The annotations say how much of the Ingress fits into the budgets. They are outdated if budget
/// has become free since, or if concurrent writes were each granted the same free part.
fn has_outdated_budget_annotations(cluster: &Cluster, key: &ObjectName, ingress: &Ingress) -> bool {
    let routes = cluster.view::<IngressRoutes>();
    // Compute the limit as for a write that changes nothing: the new Ingress is also the old one.
    let rules_that_fit = computed_rule_limit(ingress, Some(ingress), routes.0.cost_of_others(key));
    let has_too_many_extras = extras::exceed_budget(ingress, routes.0.extras_of_others(key));
    rules_that_fit != recorded_rule_limit(ingress)
        || has_too_many_extras != served::extras_are_disabled(ingress)
}

/// The addresses for an Ingress's status: those of the class's LoadBalancer Service if it has any,
/// and otherwise those of the selected nodes.
fn current_addresses(cluster: &Cluster, proxy_nodes: &Selector) -> Vec<IngressLoadBalancerIngress> {
    let nodes = cluster.view::<Summaries<ProxyAddresses>>();
    let selected = || {
        nodes
            .values()
            .filter(|node| proxy_nodes.matches(&node.labels))
    };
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

fn write_addresses(ingress: &Ingress, addresses: &[IngressLoadBalancerIngress]) -> Action {
    let mut ingress = ingress.clone();
    ingress.status.get_or_insert_default().load_balancer = Some(IngressLoadBalancerStatus {
        ingress: (!addresses.is_empty()).then(|| addresses.to_vec()),
    });
    Action::update_status(&ingress)
}

/// Creates the built-in class and maintains its annotations, or deletes the class if the Ingress
/// controller is disabled. `proxy_nodes` selects the nodes that run the proxy.
fn reconcile_class(
    cluster: &Cluster,
    is_enabled: bool,
    proxy_nodes: &Selector,
) -> Result<Plan, Undecodable> {
    let stored = cluster.get::<IngressClass>(&class_key())?;
    let enabled_class = if is_enabled { stored.as_deref() } else { None };
    let service_actions = reconcile_service(cluster, enabled_class, proxy_nodes)?;
    let mut plan = Plan::nothing();
    match stored.as_deref() {
        None if is_enabled => {
            let wanted = with_current_annotations(cluster, &new_class(), proxy_nodes);
            plan.push(Action::create(&wanted));
        }
        Some(class) if is_built_in(class) && is_enabled => {
            let wanted = with_current_annotations(cluster, class, proxy_nodes);
            if wanted != *class {
                plan.push(Action::update(&wanted));
            }
        }
        Some(class) if is_built_in(class) => {
            clear_all_addresses(cluster, &mut plan);
            plan.push(Action::delete(class));
        }
        // The class is disabled and already deleted, or another controller's class has its name.
        _ => {}
    }
    plan.actions.extend(service_actions);
    Ok(plan)
}

fn new_class() -> IngressClass {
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
    class
}

/// Returns `class` with annotations that say whether it is the default class, which nodes run the
/// proxy, and whether any Gateway is served.
fn with_current_annotations(
    cluster: &Cluster,
    class: &IngressClass,
    proxy_nodes: &Selector,
) -> IngressClass {
    let mut wanted = class.clone();
    if annotation(&class.metadata, AUTOMATIC) == Some("true") {
        // Aliases do not keep the class from being the default, unless one is the default itself.
        let has_no_rival = cluster.list_small_kind::<IngressClass>(None).all(|other| {
            let is_default = annotation(&other.metadata, IS_DEFAULT) == Some("true");
            is_built_in(&other) || (has_our_controller(&other) && !is_default)
        });
        set_or_remove_annotation(&mut wanted, IS_DEFAULT, Some(has_no_rival.to_string()));
    }
    let selector_text = (!proxy_nodes.is_empty()).then(|| proxy_nodes.to_string());
    set_or_remove_annotation(&mut wanted, NODE_SELECTOR, selector_text);
    let configs = cluster.view::<PublishedConfigs>();
    let has_gateways = configs.gateways().next().is_some();
    let in_use = has_gateways.then(|| "true".to_owned());
    set_or_remove_annotation(&mut wanted, gateways::IN_USE, in_use);
    wanted
}

fn set_or_remove_annotation(class: &mut IngressClass, key: &str, value: Option<String>) {
    if let Some(value) = value {
        let annotations = class.metadata.annotations.get_or_insert_default();
        annotations.insert(key.to_owned(), value);
    } else if let Some(annotations) = &mut class.metadata.annotations {
        annotations.remove(key);
    }
}

/// Clears the addresses before the class is deleted. No Ingress is reconciled after that, so this
/// also writes those that still have a placeholder revision.
fn clear_all_addresses(cluster: &Cluster, plan: &mut Plan) {
    for ingress in our_ingresses(cluster).filter_map(|entry| entry.decode::<Ingress>().ok()) {
        if !status_addresses(&ingress).is_empty() || has_placeholder_revision(&ingress) {
            plan.push(write_addresses(&ingress, &[]));
        }
    }
}

/// Reconciles the LoadBalancer Service that `class` may request, whose endpoints are the proxies.
fn reconcile_service(
    cluster: &Cluster,
    class: Option<&IngressClass>,
    proxy_nodes: &Selector,
) -> Result<Vec<Action>, Undecodable> {
    let requested = class
        .map(Settings::of)
        .and_then(|(settings, _warnings)| settings.address);
    let nodes = cluster.view::<Summaries<ProxyAddresses>>();
    let mut endpoints = Vec::new();
    if requested.is_some() {
        let selected = nodes
            .iter()
            .filter(|(_, proxy)| proxy_nodes.matches(&proxy.labels));
        for (node, proxy) in selected.take(MAX_NODES) {
            endpoints.push((node.name.as_str(), proxy.internal.as_slice()));
        }
    }
    ingress_address::reconcile(cluster, requested.as_deref(), endpoints)
}

/// The selector of the nodes that serve Ingresses, or `None` without the built-in class.
pub(super) fn proxy_node_selector(cluster: &Cluster) -> Option<Selector> {
    let class = cluster.get::<IngressClass>(&class_key()).ok().flatten()?;
    is_built_in(&class).then(|| node_selector(&class))
}

/// An index that only lists the Ingresses that meet a condition has them all under this key.
const MARKED: &str = "";

fn mark_if(is_marked: bool) -> Vec<String> {
    Vec::from_iter(is_marked.then(|| MARKED.to_owned()))
}

/// The Ingresses that have the built-in class or are annotated with an alias, in key order.
pub(super) fn our_ingresses(cluster: &Cluster) -> impl Iterator<Item = &Arc<Entry>> {
    static OURS: Index<Ingress> = Index::new(|ingress| mark_if(is_recorded_as_ours(ingress)));
    cluster.lookup(&OURS, None, MARKED)
}

fn class_key_if(is_affected: bool) -> Vec<ObjectName> {
    Vec::from_iter(is_affected.then(class_key))
}

/// The namespace `default` always exists, so it triggers the first reconcile.
fn of_namespace(changed: &Changed<'_>) -> Vec<ObjectName> {
    class_key_if(changed.meta().name == "default")
}

/// Enqueues the built-in class, and the Ingresses that a change of an IngressClass affects.
fn of_class(changed: &Changed<'_>) -> Vec<ObjectName> {
    static BY_OTHER_CLASS: Index<Ingress> = Index::new(|ingress| match class_name(ingress) {
        Some(name) if name != CLASS => vec![name.to_owned()],
        _ => Vec::new(),
    });
    let mut keys = vec![class_key()];
    let mut affected_classes = Vec::new();
    let name = &changed.meta().name;
    if name == CLASS {
        // The class selects the nodes whose addresses the Ingresses list.
        keys.extend(with_outdated_addresses(changed.cluster));
        // Aliases work only while the built-in class exists, so their Ingresses are affected too.
        // The name `traefik` acts as an alias while no IngressClass has that name.
        let any_namespace = None;
        let all_classes = changed
            .cluster
            .list_small_kind::<IngressClass>(any_namespace);
        let aliases = all_classes.filter(|class| has_our_controller(class));
        affected_classes.extend(aliases.filter_map(|class| class.metadata.name.clone()));
        affected_classes.push(TRAEFIK.to_owned());
    }
    affected_classes.push(name.clone());
    for class in affected_classes {
        let ingresses = changed.cluster.lookup(&BY_OTHER_CLASS, None, &class);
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
    [vec![class_key()], with_outdated_addresses(changed.cluster)].concat()
}

/// Reacts to the EndpointSlices of that Service.
fn of_endpoint_slice(changed: &Changed<'_>) -> Vec<ObjectName> {
    let (slice, service) = (changed.meta(), ingress_address::name());
    class_key_if(slice.namespace == service.namespace && slice.name.starts_with(&service.name))
}

/// Enqueues the Ingress. If the change has freed some of the namespace's memory budget, also
/// enqueues the namespace's Ingresses that did not fit into the budget.
fn of_ingress(changed: &Changed<'_>) -> Vec<ObjectName> {
    static OVER_BUDGET: Index<Ingress> = Index::new(|ingress| {
        mark_if(recorded_rule_limit(ingress).is_some() || served::extras_are_disabled(ingress))
    });
    let mut keys = vec![changed.name()];
    let namespace = &changed.meta().namespace;
    let mut over_budget = changed
        .cluster
        .lookup(&OVER_BUDGET, Some(namespace), MARKED)
        .peekable();
    if over_budget.peek().is_some() && frees_budget(changed) {
        keys.extend(over_budget.map(|entry| entry.key.object()));
    }
    keys
}

/// Whether the change has lowered the cost of the Ingress's rules or of its extras.
fn frees_budget(changed: &Changed<'_>) -> bool {
    let [old, new] = before_and_after::<Ingress>(changed);
    let (old, new) = (old.as_deref(), new.as_deref());
    new.map_or(0, budget::cost) < old.map_or(0, budget::cost)
        || new.map_or(0, extras::cost) < old.map_or(0, extras::cost)
}

/// Enqueues the class and the outdated Ingresses, if the Node's change can affect their addresses.
fn of_node(changed: &Changed<'_>) -> Vec<ObjectName> {
    if !ProxyAddresses::has_changed(changed) {
        return Vec::new();
    }
    let nodes = changed.cluster.view::<Summaries<ProxyAddresses>>();
    let Some(proxy_nodes) = proxy_node_selector(changed.cluster) else {
        return Vec::new();
    };
    let selected = nodes
        .iter()
        .filter(|(_, node)| proxy_nodes.matches(&node.labels));
    // A status lists only the first `MAX_NODES` nodes by name, so a change of a later node has no
    // effect. `last_listed_node` is `None`, and every change counts, if there are fewer nodes or if
    // one of them may be left out of the status for being behind NAT.
    let last_listed_node = selected
        .take_while(|(_, node)| !node.may_be_behind_nat)
        .nth(MAX_NODES - 1);
    if last_listed_node.is_some_and(|(last, _)| last.name < changed.meta().name) {
        return Vec::new();
    }
    [vec![class_key()], with_outdated_addresses(changed.cluster)].concat()
}

/// The built-in Ingresses whose status has outdated addresses. Ingresses are indexed by a digest of
/// their addresses, so those that are up to date need not be read.
fn with_outdated_addresses(cluster: &Cluster) -> Vec<ObjectName> {
    static BY_ADDRESSES: Index<Ingress> = Index::new(|ingress| {
        Vec::from_iter(is_recorded_as_ours(ingress).then(|| digest(status_addresses(ingress))))
    });
    let Some(proxy_nodes) = proxy_node_selector(cluster) else {
        return Vec::new();
    };
    let current = digest(&current_addresses(cluster, &proxy_nodes));
    // Find every digest except `current`, as two ranges. Digests are hexadecimal, so `g` sorts
    // after all of them, and `current` followed by `0` sorts directly after `current`.
    let (before_all, after_all) = ("", "g");
    let after_current = format!("{current}0");
    let lower = cluster.lookup_range(&BY_ADDRESSES, before_all..current.as_str());
    let higher = cluster.lookup_range(&BY_ADDRESSES, after_current.as_str()..after_all);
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
        let with_recorded_alias = || {
            let record = "annotations: {caravel.io/ingress-class-alias: nginx}, namespace";
            ingress("nginx").replace("namespace", record)
        };
        let ours_with = |annotation: &str| {
            ours().replace("annotations: {", &format!("annotations: {{{annotation}, "))
        };
        let (enabled, disabled) = (true, false);
        // Columns: the controller's state, the cluster's objects, and the planned writes.
        #[rustfmt::skip] // a table
        let cases = [
            (enabled, vec![], "create ingressclass caravel\n"),
            (enabled, vec![ours()], ""),
            // Beside another controller's class, ours stops being the default.
            (enabled, vec![ours(), class("nginx", "a/b")], "update ingressclass caravel\n"),
            (enabled, vec![ours(), node("True"), ingress("caravel"), ingress("nginx")], "status ingress a/caravel\n"),
            // The settings have no node selector, so this one is removed.
            (enabled, vec![ours_with("ingress.caravel.io/node-selector: edge"), node("True"), ingress("caravel")], "update ingressclass caravel\n"),
            (enabled, vec![ours(), node("Unknown"), ingress("caravel")], ""),
            // An Ingress is written when its alias has appeared, or has disappeared.
            (enabled, vec![ours(), alias(), ingress("nginx")], "status ingress a/nginx\n"),
            (enabled, vec![ours(), alias(), with_recorded_alias()], ""),
            (enabled, vec![ours(), with_recorded_alias()], "status ingress a/nginx\n"),
            (enabled, vec![ours_with("ingress.caravel.io/address: auto")], "create service kube-system/caravel-ingress\n"),
            // Another controller's class has our name.
            (enabled, vec![class("caravel", "a/b"), node("True"), ingress("caravel")], ""),
            (disabled, vec![ours()], "delete ingressclass caravel\n"),
            (disabled, vec![node("True"), ingress("caravel")], ""),
        ];
        for (is_enabled, objects, expected) in cases {
            let settings = Settings {
                ingress: is_enabled,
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
        let new = serde_json::to_string(&super::new_class()).unwrap();
        let upgraded = new.replace(super::SERVE_TRAEFIK, "other");
        let traefik = "{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: traefik}, spec: {controller: traefik.io/ingress-controller}}";
        let unserved = "{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: web, namespace: a}, spec: {ingressClassName: traefik}}";
        let alias = "annotations: {caravel.io/ingress-class-alias: traefik}, namespace";
        let served = unserved.replace("namespace", alias);
        let settings = Settings {
            ingress: true,
            ..Settings::default()
        };
        // The Ingress is written if its alias annotation has to be added or removed.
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
        // The API server has recorded one host from revision 1, and no limit on the rules.
        let unlimited = "caravel.io/ingress-claims: r1x1";
        let limited = "caravel.io/ingress-served-rules: '0'";
        let without_extras = "caravel.io/ingress-extras-disabled: 'true'";
        // Each segment of a path costs 32 bytes of the budget.
        let whole_budget = "/".repeat(super::budget::BUDGET / 32);
        // The columns are the path of another Ingress in the namespace, the annotation of this
        // Ingress, and the plan.
        for (other, annotation, expected) in [
            ("/", unlimited, ""),
            ("/", without_extras, "status ingress a/own\n"),
            ("/", limited, "status ingress a/own\n"),
            (whole_budget.as_str(), unlimited, "status ingress a/own\n"),
            (whole_budget.as_str(), limited, ""),
            // An Ingress from a release without budgets may keep its rules.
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
