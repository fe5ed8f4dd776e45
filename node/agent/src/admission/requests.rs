//! A pod's effective resource requests, which are its peak over init containers, sidecars and app
//! containers.

use std::collections::BTreeMap;

use caravel_api::Quantity;
use k8s_openapi::api::core::v1::Pod;

/// Amounts by resource name: millicores for CPU, and whole units for everything else.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Requests(BTreeMap<String, i64>);

pub(super) fn amount(name: &str, quantity: &Quantity) -> i64 {
    if name == "cpu" {
        quantity.milli()
    } else {
        quantity.value()
    }
}

impl Requests {
    pub fn of(pod: &Pod) -> Self {
        let list = pod.spec.iter().flat_map(caravel_pod::resources::requests);
        // An extended resource that a DRA claim provides does not count against the node's
        // allocatable resources.
        let list =
            list.filter(|request| !caravel_node_plugins::is_provided_by_claim(pod, &request.0));
        Self(
            list.map(|(name, quantity)| (name.clone(), amount(&name, &quantity)))
                .collect(),
        )
    }

    pub fn add(&mut self, other: &Self) {
        for (name, amount) in &other.0 {
            let total = self.0.entry(name.clone()).or_default();
            *total = total.saturating_add(*amount);
        }
    }

    pub fn get(&self, name: &str) -> i64 {
        self.0.get(name).copied().unwrap_or(0)
    }

    /// Iterates in the order of upstream's checks, because a rejection reports only the first insufficient resource.
    pub fn iter(&self) -> impl Iterator<Item = (&str, i64)> {
        let first = ["cpu", "memory", "ephemeral-storage"];
        let rest = self.0.keys().map(String::as_str);
        first
            .into_iter()
            .chain(rest.filter(move |name| !first.contains(name)))
            .map(|name| (name, self.get(name)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn effective_requests_are_the_peak() {
        let container = |cpu: &str, policy: Option<&str>| json!({"name": "c", "restartPolicy": policy, "resources": {"requests": {"cpu": cpu}}});
        // A sidecar (`Always`) runs beside the later init containers and the app containers.
        for (spec, cpu) in [
            (
                json!({"containers": [container("1", None), container("500m", None)]}),
                1500,
            ),
            (
                json!({"containers": [container("1", None)], "initContainers": [container("3", None)]}),
                3000,
            ),
            (
                json!({"containers": [container("1", None)], "initContainers": [container("1", Some("Always")), container("500m", None)]}),
                // The sidecar plus the app container.
                2000,
            ),
            (
                json!({"containers": [container("1", None)], "initContainers": [container("1", Some("Always")), container("2", None)]}),
                // The sidecar plus the init container.
                3000,
            ),
            (
                json!({"containers": [container("1", None)], "resources": {"requests": {"cpu": "4"}}, "overhead": {"cpu": "100m"}}),
                // The pod-level request plus the overhead.
                4100,
            ),
            (Value::Null, 0),
        ] {
            let pod: Pod = serde_json::from_value(json!({"spec": spec})).unwrap();
            assert_eq!(Requests::of(&pod).get("cpu"), cpu, "{spec}");
        }
    }
}
