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

/// A condition that a listener must meet, and the problem to report if no listener is left.
struct Requirement<'a> {
    is_met: &'a dyn Fn(&spec::Listener) -> bool,
    reason: &'static str,
    message: &'static str,
}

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
    let requirements = [
        Requirement {
            is_met: &is_named,
            reason: "NoMatchingParent",
            message: "the Gateway has no listener with this sectionName and port",
        },
        Requirement {
            is_met: &is_allowed,
            reason: "NotAllowedByListeners",
            message: "no listener allows this kind of route from this namespace",
        },
        Requirement {
            is_met: &shares_host,
            reason: "NoMatchingListenerHostname",
            message: "no listener's hostname matches one of the route's",
        },
    ];
    let mut listeners = Vec::from_iter(&gateway.spec.listeners);
    for Requirement {
        is_met,
        reason,
        message,
    } in requirements
    {
        listeners.retain(|listener| is_met(listener));
        if listeners.is_empty() {
            return Some(Err(problem(reason, message)));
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
            let key = Namespace::resource_type().key("", route.namespace);
            let Some(namespace) = route.cluster.entry(&key) else {
                return false;
            };
            let label_selector = serde_json::from_value(allowed.selector.clone()).ok();
            Selector::from_label_selector(label_selector.as_ref())
                .is_ok_and(|selector| selector.matches(&namespace.meta.labels))
        }
        "" | "Same" => gateway.meta.namespace == route.namespace,
        _ => false,
    }
}
