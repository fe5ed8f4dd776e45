//! Pods' resource requests and nodes' allocatable resources, as integers that are fast to compare.

use std::collections::BTreeMap;

use caravel_api::Quantity;
use caravel_pod::resources::{self, ResourceList};
use k8s_openapi::api::core::v1::PodSpec;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as QuantityText;

/// The default requests of a container that has none. They count only for scoring, never for filtering.
const ASSUMED_MILLI_CPU: i64 = 100;
const ASSUMED_MEMORY: i64 = 200 * 1024 * 1024;

/// Amounts of resources: CPU in millicores, and everything else in whole units.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Amounts {
    pub milli_cpu: i64,
    pub memory: i64,
    pub ephemeral: i64,
    pub extended: BTreeMap<String, i64>,
}

impl Amounts {
    /// Reads a resource list. It ignores `pods`, which no pod requests, and quantities that cannot be
    /// parsed.
    pub fn read(list: Option<&BTreeMap<String, QuantityText>>) -> Amounts {
        Amounts::of(&resources::read(list))
    }

    fn of(list: &ResourceList) -> Amounts {
        let mut amounts = Amounts::default();
        for (name, quantity) in list {
            match name.as_str() {
                "cpu" => amounts.milli_cpu = quantity.milli(),
                "memory" => amounts.memory = quantity.value(),
                "ephemeral-storage" => amounts.ephemeral = quantity.value(),
                "pods" => {}
                _ => {
                    amounts.extended.insert(name.clone(), quantity.value());
                }
            }
        }
        amounts
    }

    pub fn get(&self, name: &str) -> i64 {
        match name {
            "cpu" => self.milli_cpu,
            "memory" => self.memory,
            "ephemeral-storage" => self.ephemeral,
            _ => self.extended.get(name).copied().unwrap_or(0),
        }
    }

    pub fn add(&mut self, other: &Amounts) {
        self.combine(other, i64::saturating_add);
    }

    pub fn subtract(&mut self, other: &Amounts) {
        self.combine(other, i64::saturating_sub);
    }

    /// Whether a sum has reached the largest value. Subtracting from it would give too small a result.
    pub fn is_saturated(&self) -> bool {
        let standard = [self.milli_cpu, self.memory, self.ephemeral];
        standard.contains(&i64::MAX) || self.extended.values().any(|amount| *amount == i64::MAX)
    }

    fn combine(&mut self, other: &Amounts, with: fn(i64, i64) -> i64) {
        self.milli_cpu = with(self.milli_cpu, other.milli_cpu);
        self.memory = with(self.memory, other.memory);
        self.ephemeral = with(self.ephemeral, other.ephemeral);
        for (name, amount) in &other.extended {
            let mine = self.extended.entry(name.clone()).or_default();
            *mine = with(*mine, *amount);
        }
    }
}

/// The pod's effective requests, with its init containers, sidecars and overhead.
pub fn requests(spec: &PodSpec) -> Amounts {
    Amounts::of(&resources::requests(spec))
}

/// The pod's requests for scoring, with default CPU and memory for each container that requests none.
pub fn scoring_requests(spec: &PodSpec) -> Amounts {
    let assumed = [
        ("cpu".to_owned(), Quantity::from_milli(ASSUMED_MILLI_CPU)),
        ("memory".to_owned(), Quantity::from_bytes(ASSUMED_MEMORY)),
    ];
    Amounts::of(&resources::requests_assuming(spec, &assumed.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn effective_requests_of_a_pod() {
        let container = |cpu: &str| json!({"name": "c", "resources": {"requests": {"cpu": cpu}}});
        let sidecar = |cpu: &str| json!({"name": "s", "restartPolicy": "Always", "resources": {"requests": {"cpu": cpu}}});
        let cases = [
            (
                "containers add up",
                json!({"containers": [container("1"), container("500m")]}),
                1500,
            ),
            (
                "a large init container",
                json!({"containers": [container("1")], "initContainers": [container("3"), container("2")]}),
                3000,
            ),
            (
                "a small init container",
                json!({"containers": [container("1")], "initContainers": [container("500m")]}),
                1000,
            ),
            (
                "a sidecar runs beside later init containers",
                json!({"containers": [container("1")], "initContainers": [sidecar("1"), container("2")]}),
                3000,
            ),
            (
                "a sidecar adds to the containers",
                json!({"containers": [container("1")], "initContainers": [container("2"), sidecar("3")]}),
                4000,
            ),
            (
                "overhead",
                json!({"containers": [container("1")], "overhead": {"cpu": "250m"}}),
                1250,
            ),
            (
                "pod-level requests",
                json!({"containers": [container("1")], "resources": {"requests": {"cpu": "4"}}}),
                4000,
            ),
            ("no requests", json!({"containers": [{"name": "c"}]}), 0),
        ];
        for (name, spec, expected) in cases {
            let spec: PodSpec = serde_json::from_value(spec).unwrap();
            assert_eq!(requests(&spec).milli_cpu, expected, "{name}");
        }
        let spec: PodSpec =
            serde_json::from_value(json!({"containers": [{"name": "c"}, container("1")]})).unwrap();
        assert_eq!(scoring_requests(&spec).milli_cpu, 1100);
        assert_eq!(scoring_requests(&spec).memory, 400 << 20);
    }
}
