//! Attaches a Gateway API route to Gateway listeners. A listener must be named by one of the
//! route's `parentRefs`, and must allow the route.

use caravel_api::{Kind as _, Selector};
use caravel_gateway::config::Parent;
use caravel_gateway::hostname;
use k8s_openapi::api::core::v1::Namespace;

use super::class;
use super::condition::{Problem, problem};
use super::object::{GROUP, Object};
use super::references::Referrer;
use super::spec::{self, Reference};
use crate::engine::controller::ReconcileContext;

type Predicate<'a> = &'a dyn Fn(&spec::Listener) -> bool;

/// Returns the listeners to which the `parentRef` in `reference` attaches the route, or the reason
/// why there are none. Returns `None` if the parent is not a Gateway of this controller.
pub fn attach(
    route: Referrer<'_>,
    hostnames: &[String],
    reference: &Reference,
    context: &ReconcileContext<'_>,
) -> Option<Result<Vec<Parent>, Problem>> {
    if !reference.is(GROUP, "Gateway") {
        return None;
    }
    let gateway = class::own_gateway(route.cluster, &reference.target(route.namespace), context)?;
    let is_named = |listener: &spec::Listener| {
        reference
            .section_name
            .as_ref()
            .is_none_or(|name| *name == listener.name)
            && reference.port.is_none_or(|port| port == listener.port)
    };
    let is_allowed = |listener: &spec::Listener| {
        listener.kinds().contains(&route.kind) && allows_namespace(&gateway, listener, route)
    };
    let shares_host = |listener: &spec::Listener| {
        hostnames.is_empty()
            || hostnames
                .iter()
                .any(|name| hostname::intersect(name, &listener.hostname))
    };
    // Each step narrows the listeners down. If a step leaves no listener, that step's reason and
    // message are reported.
    let steps: [(Predicate<'_>, _, _); 3] = [
        (
            &is_named,
            "NoMatchingParent",
            "the Gateway has no listener with this sectionName and port",
        ),
        (
            &is_allowed,
            "NotAllowedByListeners",
            "no listener allows this kind of route from this namespace",
        ),
        (
            &shares_host,
            "NoMatchingListenerHostname",
            "no listener's hostname matches one of the route's",
        ),
    ];
    let mut listeners = Vec::from_iter(&gateway.spec.listeners);
    for (predicate, reason, why) in steps {
        listeners.retain(|listener| predicate(listener));
        if listeners.is_empty() {
            return Some(Err(problem(reason, why)));
        }
    }
    let parent = |listener: &spec::Listener| Parent {
        gateway: gateway.name(),
        uid: gateway.meta.uid.to_string(),
        listener: listener.name.clone(),
    };
    Some(Ok(listeners.into_iter().map(parent).collect()))
}

fn allows_namespace(
    gateway: &Object<spec::Gateway>,
    listener: &spec::Listener,
    route: Referrer<'_>,
) -> bool {
    let allowed = &listener.allowed_routes.namespaces;
    match allowed.from.as_str() {
        "All" => true,
        "Selector" => {
            let namespace = route
                .cluster
                .entry(&Namespace::resource_type().key("", route.namespace));
            let selector = serde_json::from_value(allowed.selector.clone()).ok();
            let selector = Selector::from_label_selector(selector.as_ref()).ok();
            namespace
                .zip(selector)
                .is_some_and(|(namespace, selector)| selector.matches(&namespace.meta.labels))
        }
        "" | "Same" => gateway.meta.namespace == route.namespace,
        _ => false,
    }
}
