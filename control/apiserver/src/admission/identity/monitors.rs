//! Keeps a ServiceMonitor or PodMonitor within the permissions of the user who sets its spec.
//!
//! The cluster sends the Secrets and ConfigMaps that a monitor names to the selected pods, so the
//! user must be allowed to read them. A monitor also decides the series by which those pods are
//! autoscaled. To select another namespace, the user must therefore be allowed to list its pods,
//! and to create such a monitor there.

use crate::admission::{Admission, New, Old};
use crate::authorization;
use caravel_api::ApiError;
use caravel_auth::Attributes;
use caravel_monitors::{Reach, is_monitor};
use caravel_registry::Object;
use caravel_registry::extension::custom::Custom;
use serde_json::Value;

pub(crate) fn authorize(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    let (monitors, own_namespace) = (&write.target.resource_type, &write.target.namespace);
    if !is_monitor(monitors) {
        return Ok(());
    }
    // Any change of the spec counts, because a new selector or port redirects the credentials.
    let changed = spec_of(object.as_deref()).filter(|spec| Some(*spec) != spec_of(old));
    let Some(spec) = changed else {
        return Ok(());
    };
    let require = |field: &str, attributes: Attributes<'_>| {
        let decision = authorization::decide(&write.inputs.store, &attributes);
        if decision.is_allowed() {
            return Ok(());
        }
        Err(write.forbidden(format!("{field}: {}", attributes.denial(decision.reason()))))
    };
    let reach = Reach::of(&monitors.kind, own_namespace, spec);
    for (resource, name) in &reach.objects {
        let read = Attributes::resource(write.user, "get", "", resource, own_namespace);
        require(&format!("the reference to {name:?}"), read.named(name))?;
    }
    let may_select = |namespace: &str| {
        [
            ("list", "", "pods"),
            ("create", monitors.group.as_str(), monitors.plural.as_str()),
        ]
        .into_iter()
        .try_for_each(|(verb, group, resource)| {
            let attributes = Attributes::resource(write.user, verb, group, resource, namespace);
            require("spec.namespaceSelector", attributes)
        })
    };
    // The empty name stands for all namespaces.
    match (may_select(""), reach.namespaces) {
        (Err(_), Some(names)) => {
            let mut others = names.iter().filter(|name| *name != own_namespace);
            others.try_for_each(|name| may_select(name))
        }
        (everywhere, _) => everywhere,
    }
}

fn spec_of(object: Option<&dyn Object>) -> Option<&Value> {
    object?.typed::<Custom>()?.members.get("spec")
}
