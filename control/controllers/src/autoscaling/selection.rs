//! The pods that an autoscaler's target selects, and whether another autoscaler minds them, too.
//!
//! Two autoscalers on the same pods would undo each other's work: neither scales. Follows `validateAndParseSelector` of
//! `pkg/controller/podautoscaler/horizontal.go`.

use crate::cluster::Cluster;
use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::{Kind, ObjectName, Selector};
use caravel_store::Entry;
use k8s_openapi::api::autoscaling::v2::{CrossVersionObjectReference, HorizontalPodAutoscaler};
use k8s_openapi::api::core::v1::Pod;

/// What each autoscaler's target selects, as last seen.
pub type Selectors = BTreeMap<ObjectName, Selector>;

pub const AMBIGUOUS: &str = "AmbiguousSelector";

/// Why there are no pods to measure.
#[derive(Clone, Debug, PartialEq)]
pub struct Unselected {
    /// Reasons of the event and of the condition.
    pub event: &'static str,
    pub reason: &'static str,
    pub message: String,
    pub condition: String,
}

/// The selector of a target's scale.
pub fn parse(selector: &str) -> Result<Selector, Unselected> {
    if selector.is_empty() {
        return Err(Unselected {
            event: "SelectorRequired",
            reason: "InvalidSelector",
            message: "selector is required".to_owned(),
            condition: "the HPA target's scale is missing a selector".to_owned(),
        });
    }
    Selector::parse(selector).map_err(|error| {
        let message = format!(
            "couldn't convert selector into a corresponding internal selector object: {error}"
        );
        Unselected {
            event: "InvalidSelector",
            reason: "InvalidSelector",
            condition: message.clone(),
            message,
        }
    })
}

/// The pods that `selector` finds beside the autoscaler `own`, if no other minds them.
pub fn pods(
    cluster: &Cluster,
    own: &ObjectName,
    hpa: &HorizontalPodAutoscaler,
    text: &str,
    selector: &Selector,
    selectors: &Selectors,
) -> Result<Vec<Arc<Pod>>, Unselected> {
    let entries = cluster.list(&Pod::row().prefix(Some(&own.namespace)));
    let entries: Vec<&Arc<Entry>> = entries
        .filter(|entry| selector.matches(&entry.meta.labels))
        .collect();
    let others = cluster.all::<HorizontalPodAutoscaler>(Some(&own.namespace));
    let rival = others.filter_map(Result::ok).find(|other| {
        let name = crate::action::name_of(&**other);
        let shares = || {
            let selector = selectors.get(&name);
            selector.is_some_and(|selector| {
                entries.iter().any(|pod| selector.matches(&pod.meta.labels))
            })
        };
        name != *own && (same(&other.spec.scale_target_ref, &hpa.spec.scale_target_ref) || shares())
    });
    if let Some(rival) = rival {
        let rival = crate::action::name_of(&*rival);
        let message = format!(
            "pods by selector {text} are controlled by more than one HPA (e.g. [{own} {rival}])"
        );
        return Err(Unselected {
            event: AMBIGUOUS,
            reason: AMBIGUOUS,
            condition: message.clone(),
            message,
        });
    }
    // A pod that cannot be read is one of which nothing is known; it would be in the way of all others.
    Ok(entries
        .into_iter()
        .filter_map(|entry| entry.decode().ok())
        .collect())
}

/// Do both mean one object? Versions of a group are the same objects.
fn same(a: &CrossVersionObjectReference, b: &CrossVersionObjectReference) -> bool {
    let group = |reference: &CrossVersionObjectReference| {
        let version = reference.api_version.as_deref().unwrap_or_default();
        caravel_api::kinds::split_api_version(version).0.to_owned()
    };
    (&a.kind, &a.name) == (&b.kind, &b.name) && group(a) == group(b)
}
