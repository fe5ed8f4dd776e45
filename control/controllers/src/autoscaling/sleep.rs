//! Lets an autoscaler scale its target to zero, and back up when a request arrives at the built-in
//! Ingress proxy.
//!
//! While the target has no pod, or is about to lose its last one, its Services are *asleep*: the
//! proxies hold their requests. Otherwise they are *awake*. The autoscaler's annotation
//! `caravel.io/scale-to-zero` has this state and the Services' names. The proxies read a copy of
//! the state from the EndpointSlices. For a Service `web`, the annotation changes like this:
//!
//! ```text
//! annotation   events while it has this value
//! awake:web    the metrics recommend zero replicas
//! asleep:web   the proxies hold new requests; after DRAIN, the target is scaled to zero;
//!              later, a node reports a waiting request, and the target is scaled to one
//! awake:web    the proxies forward the held requests once the pod is ready
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use caravel_api::storage::annotation;
use caravel_api::{Meta, ObjectName, Selector};
use caravel_net::{ASLEEP, AWAKE, SCALE_TO_ZERO};
use caravel_store::{Index, required_terms};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::{Pod, Service};
use serde_json::Value;

use crate::cluster::{Cluster, decoded};
use crate::engine::controller::Changed;
use crate::network::discovery::backends::offers_port;
use crate::query::selectors::{Selects as _, selecting};
use crate::query::summary::before_and_after;
use crate::workload::pods::is_active;

/// The time from telling the proxies to hold new requests until the last pods are stopped. It lets
/// the nodes report requests that are already in flight. Such a report cancels the scale-down.
pub const DRAIN: Duration = Duration::from_secs(2);
const MAX_SERVICES: usize = 100;

/// Indexes autoscalers by the names of the Services in their annotation.
pub(super) static BY_SERVICE: Index<HorizontalPodAutoscaler> =
    Index::new(|hpa| Sleep::of(hpa).services);

/// The parsed annotation. The default value means that there is no annotation.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Sleep {
    pub services: Vec<String>,
    pub is_asleep: bool,
}

impl Sleep {
    pub fn of(hpa: &HorizontalPodAutoscaler) -> Self {
        let text = annotation(&hpa.metadata, SCALE_TO_ZERO).unwrap_or_default();
        let (state, names) = text.split_once(':').unwrap_or_default();
        let names = names.split(',').filter(|name| !name.is_empty());
        Self::new(
            names.take(MAX_SERVICES).map(str::to_owned).collect(),
            state == ASLEEP,
        )
    }

    pub fn new(services: Vec<String>, is_asleep: bool) -> Self {
        Self {
            is_asleep: is_asleep && !services.is_empty(),
            services,
        }
    }

    /// Writes the annotation, and returns whether its value has changed.
    pub fn store(&self, hpa: &mut HorizontalPodAutoscaler) -> bool {
        if *self == Self::of(hpa) {
            return false;
        }
        let annotations = hpa.metadata.annotations.get_or_insert_default();
        if self.services.is_empty() {
            annotations.remove(SCALE_TO_ZERO);
        } else {
            let state = if self.is_asleep { ASLEEP } else { AWAKE };
            let text = format!("{state}:{}", self.services.join(","));
            annotations.insert(SCALE_TO_ZERO.to_owned(), text);
        }
        true
    }
}

/// The value of the scale-to-zero annotation for a Service's EndpointSlices. If several autoscalers
/// list the Service, the Service is asleep only if all of those autoscalers say so.
pub fn state_of(cluster: &Cluster, service: &ObjectName) -> Option<&'static str> {
    let autoscalers = cluster.lookup(&BY_SERVICE, Some(&service.namespace), &service.name);
    let all_asleep = decoded::<HorizontalPodAutoscaler, _>(autoscalers)
        .map(|hpa| Sleep::of(&hpa).is_asleep)
        .reduce(|so_far, is_asleep| so_far && is_asleep)?;
    Some(if all_asleep { ASLEEP } else { AWAKE })
}

/// Returns the Services whose [`state_of`] may differ after this change to an autoscaler.
pub fn changed_services(changed: &Changed<'_>) -> Vec<ObjectName> {
    let [before, after] = before_and_after::<HorizontalPodAutoscaler>(changed)
        .map(|hpa| hpa.map(|hpa| Sleep::of(&hpa)).unwrap_or_default());
    if before == after {
        return Vec::new();
    }
    let names = before.services.into_iter().chain(after.services);
    names
        .map(|name| ObjectName::new(&changed.meta().namespace, name))
        .collect()
}

/// Returns the Services that route only to the target's pods, or none if the autoscaler cannot
/// scale to zero and back. `selector` comes from the target's `scale` subresource, and is `None` if
/// that could not be read.
pub(super) fn services(
    cluster: &Cluster,
    hpa: &HorizontalPodAutoscaler,
    selector: Option<&Selector>,
) -> Vec<String> {
    let scale_up = hpa
        .spec
        .behavior
        .as_ref()
        .and_then(|behavior| behavior.scale_up.as_ref());
    let is_scale_up_disabled =
        scale_up.is_some_and(|rules| rules.select_policy.as_deref() == Some("Disabled"));
    if hpa.spec.min_replicas != Some(0) || is_scale_up_disabled {
        return Vec::new();
    }
    let namespace = hpa.metadata.namespace.clone().unwrap_or_default();
    let target = read_target(cluster, &namespace, hpa);
    let Some(selector) = selector else {
        if target.is_none() {
            return Vec::new();
        }
        // The target exists, so the failure to read its scale may be transient. An empty list would
        // remove the annotation, and the proxies would reject the requests that they hold. So keep
        // the stored Services.
        return Sleep::of(hpa).services;
    };
    let template_labels = target.and_then(|target| {
        let labels = target.pointer("/spec/template/metadata/labels")?;
        serde_json::from_value(labels.clone()).ok()
    });
    // The metadata that a pod of the target would have. The target may have no pod right now.
    let pod = Meta {
        labels: template_labels
            .unwrap_or_else(|| required_labels(selector))
            .into(),
        namespace,
        ..Meta::default()
    };
    // Leave out a Service that also selects another workload's active pod with one of its ports.
    let has_no_other_pods = |name: &ObjectName| {
        let Ok(Some(service)) = cluster.get::<Service>(name) else {
            return false;
        };
        let service_selector = service.selector();
        let selected = cluster.select::<Pod>(&pod.namespace, &service_selector);
        let others = selected.filter(|other| !selector.matches(&other.meta.labels));
        !decoded::<Pod, _>(others).any(|other| is_active(&other) && offers_port(&other, &service))
    };
    let names = selecting::<Service>(cluster, &pod)
        .into_iter()
        .take(MAX_SERVICES);
    names
        .filter(has_no_other_pods)
        .map(|name| name.name)
        .collect()
}

/// Reads the autoscaler's target from the store, as JSON.
fn read_target(cluster: &Cluster, namespace: &str, hpa: &HorizontalPodAutoscaler) -> Option<Value> {
    let reference = &hpa.spec.scale_target_ref;
    let catalog = cluster.catalog();
    let (group, _) = caravel_api::kinds::split_api_version(reference.api_version.as_deref()?);
    let resource_type = catalog
        .stored()
        .find(|stored| stored.group == group && stored.kind == reference.kind)?;
    let key = resource_type.key(namespace, &reference.name);
    serde_json::from_slice(&cluster.entry(&key)?.json).ok()
}

/// The labels that a selector requires. They stand in for the template's labels if a custom
/// resource has no pod template.
fn required_labels(selector: &Selector) -> BTreeMap<String, String> {
    // `a=1` yields the one term `a=1`, which fixes a label. `a in (1,2)` yields two and is skipped.
    let terms = required_terms(selector)
        .into_iter()
        .filter(|terms| terms.len() == 1)
        .flatten();
    let labels = terms.filter_map(|term| {
        term.split_once('=')
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
    });
    labels.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_stable() {
        let stored = include_str!("../../../../tests/upgrade/timers/sleeping-autoscaler.json");
        let stored: HorizontalPodAutoscaler = serde_json::from_str(stored).unwrap();
        let sleep = Sleep::new(vec!["api".into(), "web".into()], true);
        assert_eq!(Sleep::of(&stored), sleep);
        let mut hpa = HorizontalPodAutoscaler::default();
        assert!(sleep.store(&mut hpa));
        assert!(!sleep.store(&mut hpa), "storing it again changes nothing");
        assert_eq!(hpa.metadata.annotations, stored.metadata.annotations);
        assert!(Sleep::default().store(&mut hpa));
        assert_eq!(annotation(&hpa.metadata, SCALE_TO_ZERO), None);
    }
}
