//! Records which part of an Ingress is *served*. The Ingresses of a namespace share a memory budget
//! in the proxies, and rules that exceed it are ignored. The API server decides this, and writes
//! the result in an annotation (ADR 46).

use caravel_api::storage::annotation;
use k8s_openapi::api::networking::v1::{Ingress, IngressRule, IngressSpec};

use crate::class::is_recorded_as_ours;

/// The annotation with the number of `spec.rules` that are served, counting from the first. If it
/// is absent, all rules are served. If it is 0, no part of the Ingress is served.
pub const ANNOTATION: &str = "caravel.io/ingress-served-rules";

pub fn limit(ingress: &Ingress) -> Option<usize> {
    annotation(&ingress.metadata, ANNOTATION)?.parse().ok()
}

/// The spec and the served rules. `None` if nothing is served, or the Ingress is of another class.
pub(crate) fn part(ingress: &Ingress) -> Option<(&IngressSpec, &[IngressRule])> {
    let spec = ingress
        .spec
        .as_ref()
        .filter(|_| is_recorded_as_ours(ingress))?;
    let rules = spec.rules.as_deref().unwrap_or_default();
    match limit(ingress) {
        None => Some((spec, rules)),
        Some(0) => None,
        Some(limit) => Some((spec, &rules[..limit.min(rules.len())])),
    }
}

/// Sets the annotation to `limit`, or removes it for `None`, whatever the client sent.
pub fn record(ingress: &mut Ingress, limit: Option<usize>) {
    let annotations = &mut ingress.metadata.annotations;
    if let Some(limit) = limit {
        let annotations = annotations.get_or_insert_default();
        annotations.insert(ANNOTATION.to_owned(), limit.to_string());
    } else {
        // Remove the annotation, and then the map if it is left empty.
        annotations.take_if(|all| all.remove(ANNOTATION).is_some() && all.is_empty());
    }
}

/// The message for an API warning and an Event, if some rules are not served.
pub fn problem(ingress: &Ingress) -> Option<String> {
    let part = match limit(ingress)? {
        0 => "this Ingress is".to_owned(),
        limit => format!("spec.rules[{limit}] and later rules are"),
    };
    Some(format!(
        "{part} not served: the Ingresses of this namespace exceed its budget. Remove rules, or move some to another namespace"
    ))
}

/// An annotation that the API server sets on an Ingress whose *extras*, its nginx snippets and host
/// aliases, exceed their separate budget. Its value is ignored.
pub(crate) const EXTRAS_DISABLED: &str = "caravel.io/ingress-extras-disabled";

pub fn extras_are_disabled(ingress: &Ingress) -> bool {
    annotation(&ingress.metadata, EXTRAS_DISABLED).is_some()
}
