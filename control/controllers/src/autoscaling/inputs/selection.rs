//! Finds the pods of an autoscaler's target, and detects another autoscaler on the same pods.
//!
//! Two autoscalers on the same pods would undo each other's work, so neither scales. Follows
//! `validateAndParseSelector` of `pkg/controller/podautoscaler/horizontal.go`.

use crate::cluster::Cluster;
use crate::query::outline::Outline;
use crate::query::selectors::SelectorTrie;
use caravel_store::Index;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use caravel_api::{Kind, ObjectName, Selector};
use caravel_store::Entry;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::Pod;

/// The pod selector of each autoscaler's target, as last observed, by the autoscaler's name.
#[derive(Default)]
pub struct Selectors {
    by_name: BTreeMap<ObjectName, Selector>,
    /// The same selectors, indexed to find the autoscalers that select a pod's labels.
    trie: SelectorTrie,
}

impl Selectors {
    pub fn insert(&mut self, name: &ObjectName, selector: &Selector) {
        if self.by_name.get(name) != Some(selector) {
            self.remove(name);
            self.trie.insert(name, selector);
            self.by_name.insert(name.clone(), selector.clone());
        }
    }

    pub fn remove(&mut self, name: &ObjectName) {
        if let Some(old) = self.by_name.remove(name) {
            self.trie.remove(name, &old);
        }
    }

    /// Returns a copy of the selectors, which the caller can search without holding a lock on
    /// `Selectors`. Copying takes constant time.
    pub fn trie(&self) -> SelectorTrie {
        self.trie.clone()
    }
}

static BY_TARGET: Index<HorizontalPodAutoscaler> = Index::new(|hpa| vec![target(hpa)]);

pub const AMBIGUOUS: &str = "AmbiguousSelector";

/// The reason why an autoscaler has no pods to measure.
#[derive(Clone, Debug, PartialEq)]
pub struct SelectorError {
    /// The Event's reason.
    pub event: &'static str,
    /// The reason of the `ScalingActive` condition.
    pub reason: &'static str,
    /// The Event's message.
    pub message: String,
    /// The condition's message.
    pub condition: String,
}

/// Parses the pod selector from the `scale` subresource of an autoscaler's target.
pub fn parse(selector: &str) -> Result<Selector, SelectorError> {
    if selector.is_empty() {
        return Err(SelectorError {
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
        SelectorError {
            event: "InvalidSelector",
            reason: "InvalidSelector",
            condition: message.clone(),
            message,
        }
    })
}

/// The pods that `selector` matches in the namespace of the autoscaler `own`. It is an error if
/// another autoscaler has the same target or selects any of these pods. `text` is the unparsed
/// selector, for the error message. Each pod is returned as an `Outline`: a copy without its large
/// fields.
pub fn pods(
    cluster: &Cluster,
    own: &ObjectName,
    hpa: &HorizontalPodAutoscaler,
    text: &str,
    selector: &Selector,
    selectors: &SelectorTrie,
) -> Result<Vec<Outline<Pod>>, SelectorError> {
    let entries: Vec<&Arc<Entry>> = cluster.select::<Pod>(&own.namespace, selector).collect();
    let same_target = cluster.lookup(&BY_TARGET, Some(&own.namespace), &target(hpa));
    let labels: BTreeSet<_> = entries.iter().map(|pod| &pod.meta.labels).collect();
    let same_pods = labels
        .into_iter()
        .flat_map(|labels| selectors.matching(&own.namespace, labels));
    let exists = |name: &ObjectName| {
        cluster
            .entry(&HorizontalPodAutoscaler::resource_type().key(&name.namespace, &name.name))
            .is_some()
    };
    let autoscalers = same_target.map(|entry| entry.key.object()).chain(same_pods);
    if let Some(rival) = autoscalers.filter(|name| name != own && exists(name)).min() {
        let message = format!(
            "pods by selector {text} are controlled by more than one HPA (e.g. [{own} {rival}])"
        );
        return Err(SelectorError {
            event: AMBIGUOUS,
            reason: AMBIGUOUS,
            condition: message.clone(),
            message,
        });
    }
    // An undecodable pod is skipped, so that the autoscaler can still measure the other pods.
    Ok(entries
        .into_iter()
        .filter_map(|entry| Outline::of(entry).ok())
        .collect())
}

/// Returns the key of an autoscaler's target in `BY_TARGET`. It omits the version, since all
/// versions of a group serve the same objects.
fn target(hpa: &HorizontalPodAutoscaler) -> String {
    let target = &hpa.spec.scale_target_ref;
    let version = target.api_version.as_deref().unwrap_or_default();
    let (group, _) = caravel_api::kinds::split_api_version(version);
    format!("{group}/{}/{}", target.kind, target.name)
}
