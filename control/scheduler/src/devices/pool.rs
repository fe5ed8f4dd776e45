//! Builds a pool of devices from the ResourceSlices of the pool's newest generation. A pool is
//! usable only once all slices of that generation are published.
//!
//! Upstream: `k8s.io/dynamic-resource-allocation/structured`.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, OnceLock};

use caravel_api::Quantity;
use caravel_cel::{Value, device};
use caravel_pod::placement::NodeTerm;
use k8s_openapi::api::core::v1::NodeSelector;
use k8s_openapi::api::resource::v1::{Device, DeviceAttribute, ResourceSlice};

use super::capacity::amount;
use super::usage::DeviceId;
use crate::volumes::Location;

#[derive(Clone, Debug, Default)]
pub struct Pool {
    /// The reason why nothing can be allocated from the pool, if there is one.
    pub fault: Option<Fault>,
    /// The devices, ordered by slice name and then as the driver lists them.
    pub devices: Vec<Arc<PublishedDevice>>,
    /// The capacity of each shared counter, in billionths.
    pub counters: Vec<i128>,
}

#[derive(Clone, Debug)]
pub enum Fault {
    Incomplete,
    Invalid(String),
}

/// A device that a ResourceSlice publishes.
#[derive(Debug)]
pub struct PublishedDevice {
    pub id: DeviceId,
    /// The shared counters that the device consumes. Each item is the counter's index in
    /// [`Pool::counters`], and the consumed amount.
    pub consumes: Vec<(usize, i128)>,
    slice: Arc<ResourceSlice>,
    /// The device's position in `slice`.
    index: usize,
    /// The node selector of the device, or else of its slice.
    terms: Option<Arc<[NodeTerm]>>,
    /// The device as a CEL value, built on first use.
    variable: OnceLock<device::Device>,
}

impl Pool {
    pub fn build(slices: &BTreeMap<String, Arc<ResourceSlice>>) -> Pool {
        let newest = slices
            .values()
            .map(|slice| slice.spec.pool.generation)
            .max();
        let current = slices.values();
        let current: Vec<_> = current
            .filter(|slice| Some(slice.spec.pool.generation) == newest)
            .collect();
        let count = current.len() as i64;
        let is_complete = current
            .iter()
            .all(|slice| slice.spec.pool.resource_slice_count == count);
        let pool = if is_complete {
            Pool::from_all_slices(&current).map_err(Fault::Invalid)
        } else {
            Err(Fault::Incomplete)
        };
        pool.unwrap_or_else(|fault| Pool {
            fault: Some(fault),
            ..Pool::default()
        })
    }

    fn from_all_slices(slices: &[&Arc<ResourceSlice>]) -> Result<Pool, String> {
        let mut pool = Pool::default();
        let mut sets = Sets::new();
        for set in slices
            .iter()
            .flat_map(|slice| &slice.spec.shared_counters)
            .flatten()
        {
            let mut indices = HashMap::new();
            for (name, counter) in &set.counters {
                indices.insert(name.as_str(), pool.counters.len());
                pool.counters.push(amount(&counter.value).nanos());
            }
            if sets.insert(&set.name, indices).is_some() {
                return Err(format!("duplicate counter set name {}", set.name));
            }
        }
        let mut names = HashSet::new();
        for &slice in slices {
            let shared_terms = slice.spec.node_selector.as_ref().map(terms);
            for (index, device) in slice.spec.devices.iter().flatten().enumerate() {
                if !names.insert(&device.name) {
                    return Err(format!("duplicate device name {}", device.name));
                }
                let own_terms = device.node_selector.as_ref().map(terms);
                pool.devices.push(Arc::new(PublishedDevice {
                    id: DeviceId::new(&slice.spec.driver, &slice.spec.pool.name, &device.name),
                    consumes: consumption(device, &sets)?,
                    slice: slice.clone(),
                    index,
                    terms: own_terms.or_else(|| shared_terms.clone()),
                    variable: OnceLock::new(),
                }));
            }
        }
        Ok(pool)
    }
}

/// The index of each counter, by counter set and counter name.
type Sets<'a> = HashMap<&'a str, HashMap<&'a str, usize>>;

fn consumption(device: &Device, sets: &Sets<'_>) -> Result<Vec<(usize, i128)>, String> {
    let mut all = Vec::new();
    for consumed in device.consumes_counters.iter().flatten() {
        let name = consumed.counter_set.as_str();
        let set = sets.get(name);
        let set = set.ok_or_else(|| format!("counter set {name} not found"))?;
        let groups = consumed.compatibility_groups.as_ref();
        if groups.is_some_and(|groups| !groups.is_empty()) {
            return Err("compatibilityGroups is not supported".to_owned());
        }
        for (counter, wanted) in &consumed.counters {
            let index = set.get(counter.as_str());
            let index = index
                .ok_or_else(|| format!("counter {counter} not found in counter set {name}"))?;
            all.push((*index, amount(&wanted.value).nanos()));
        }
    }
    Ok(all)
}

pub fn terms(selector: &NodeSelector) -> Arc<[NodeTerm]> {
    let terms = selector.node_selector_terms.iter();
    terms.map(NodeTerm::read).collect()
}

pub fn selects(terms: &[NodeTerm], node: Location<'_>) -> bool {
    terms
        .iter()
        .any(|term| term.matches(node.name, node.labels))
}

impl PublishedDevice {
    pub fn device(&self) -> &Device {
        &self.slice.spec.devices.as_deref().unwrap_or_default()[self.index]
    }

    /// Whether several claims can use the device at once (`allowMultipleAllocations`).
    pub fn is_shared(&self) -> bool {
        self.device().allow_multiple_allocations == Some(true)
    }

    pub fn node_name(&self) -> Option<&str> {
        let own = self.device().node_name.as_deref();
        own.or(self.slice.spec.node_name.as_deref())
    }

    pub fn node_selector(&self) -> Option<&NodeSelector> {
        let own = self.device().node_selector.as_ref();
        own.or(self.slice.spec.node_selector.as_ref())
    }

    pub fn is_available_on(&self, node: Location<'_>) -> bool {
        match (self.node_name(), &self.terms) {
            (Some(name), _) => name == node.name,
            (None, Some(terms)) => selects(terms, node),
            (None, None) => self.device().all_nodes.or(self.slice.spec.all_nodes) == Some(true),
        }
    }

    /// Looks up a single-valued attribute by its full name, `DOMAIN/NAME`. If the domain is the
    /// driver's name, the slice may list the attribute without the domain.
    pub fn attribute(&self, name: &str) -> Option<&DeviceAttribute> {
        let all = self.device().attributes.as_ref()?;
        let short = || name.strip_prefix(&self.id.driver)?.strip_prefix('/');
        all.get(name)
            .or_else(|| all.get(short()?))
            .filter(|attribute| {
                attribute.bool.is_some()
                    || attribute.int.is_some()
                    || attribute.string.is_some()
                    || attribute.version.is_some()
            })
    }

    /// The value of the variable `device` in a CEL selector.
    pub fn variable(&self) -> &device::Device {
        self.variable.get_or_init(|| {
            let attributes = self.device().attributes.iter().flatten();
            let capacity = self.device().capacity.iter().flatten();
            let quantity = |parsed: Quantity| Value::Quantity(parsed.into());
            device::Device::new(
                &self.id.driver,
                self.is_shared(),
                attributes.filter_map(|(name, attribute)| Some((name.as_str(), value(attribute)?))),
                capacity.map(|(name, capacity)| (name.as_str(), quantity(amount(&capacity.value)))),
            )
        })
    }
}

fn value(attribute: &DeviceAttribute) -> Option<Value> {
    (attribute.bool.map(Value::Bool))
        .or(attribute.int.map(Value::Int))
        .or_else(|| attribute.string.as_ref().map(Value::text))
        .or_else(|| Value::semver(attribute.version.as_ref()?))
}
