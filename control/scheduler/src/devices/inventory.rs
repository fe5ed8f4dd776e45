//! The devices that ResourceSlices publish, and their allocations, updated incrementally from watch events.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};

use caravel_api::ObjectName;
use k8s_openapi::api::resource::v1::{AllocationResult, ResourceSlice};

use super::pool::{Pool, selects, terms};
use super::usage::Usage;
use crate::volumes::Location;

/// The names of a driver and of one of its pools.
pub type PoolId = (String, String);

/// The ResourceSlices of one pool.
#[derive(Clone, Debug, Default)]
struct Published {
    slices: BTreeMap<String, Arc<ResourceSlice>>,
    /// The pool that the slices form. It is built on first use, since a driver publishes its slices
    /// one by one, and rebuilding the pool after each slice would waste time.
    pool: OnceLock<Pool>,
}

#[derive(Clone, Debug, Default)]
pub struct Inventory {
    slices: HashMap<String, Arc<ResourceSlice>>,
    pools: HashMap<PoolId, Published>,
    /// The number of ResourceSlices, by their `spec.nodeName` and their pool.
    by_node: HashMap<Option<String>, BTreeMap<PoolId, usize>>,
    /// The allocations in the statuses of ResourceClaims, by claim.
    allocations: HashMap<ObjectName, AllocationResult>,
    /// The devices in use, including those whose allocation is not written to its claim yet.
    pub usage: Usage,
}

impl Inventory {
    pub fn set_slice(&mut self, name: &str, slice: Option<Arc<ResourceSlice>>) {
        if let Some(old) = self.slices.remove(name) {
            self.remove_from_pool(name, &old);
        }
        let Some(slice) = slice else { return };
        let on_node = self.by_node.entry(slice.spec.node_name.clone());
        *on_node.or_default().entry(pool_id(&slice)).or_default() += 1;
        let published = self.pools.entry(pool_id(&slice)).or_default();
        published.slices.insert(name.to_owned(), slice.clone());
        published.pool = OnceLock::new();
        self.slices.insert(name.to_owned(), slice);
    }

    fn remove_from_pool(&mut self, name: &str, slice: &ResourceSlice) {
        let id = pool_id(slice);
        if let Some(published) = self.pools.get_mut(&id) {
            published.slices.remove(name);
            published.pool = OnceLock::new();
            if published.slices.is_empty() {
                self.pools.remove(&id);
            }
        }
        if let Some(on_node) = self.by_node.get_mut(&slice.spec.node_name) {
            match on_node.get_mut(&id) {
                Some(count @ 2..) => *count -= 1,
                _ => drop(on_node.remove(&id)),
            }
            if on_node.is_empty() {
                self.by_node.remove(&slice.spec.node_name);
            }
        }
    }

    /// Records a claim's stored allocation. Returns true if a device became free.
    pub fn set_claim(&mut self, claim: &ObjectName, allocation: Option<&AllocationResult>) -> bool {
        let old = match allocation {
            Some(allocation) => {
                self.usage.add(allocation);
                self.allocations.insert(claim.clone(), allocation.clone())
            }
            None => self.allocations.remove(claim),
        };
        let Some(old) = old else { return false };
        self.usage.remove(&old)
    }

    /// The pools that may have devices for a node, sorted by name.
    pub fn pools_of(&self, node: Location<'_>) -> Vec<(&PoolId, &Pool)> {
        let lists = [Some(node.name.to_owned()), None].map(|key| self.by_node.get(&key));
        let ids: BTreeSet<_> = lists
            .into_iter()
            .flatten()
            .flat_map(BTreeMap::keys)
            .collect();
        let pools = ids.into_iter().filter_map(|id| {
            let Published { slices, pool } = self.pools.get(id)?;
            let pool = pool.get_or_init(|| Pool::build(slices));
            // An incomplete or invalid pool (`fault`) makes `allocationMode: All` fail, so it is
            // left out unless one of its slices may serve this node.
            let is_relevant =
                pool.fault.is_none() || slices.values().any(|slice| may_serve(slice, node));
            is_relevant.then_some((id, pool))
        });
        pools.collect()
    }
}

fn pool_id(slice: &ResourceSlice) -> PoolId {
    (slice.spec.driver.clone(), slice.spec.pool.name.clone())
}

fn may_serve(slice: &ResourceSlice, node: Location<'_>) -> bool {
    match (&slice.spec.node_name, &slice.spec.node_selector) {
        (Some(name), _) => *name == node.name,
        (None, Some(selector)) => selects(&terms(selector), node),
        (None, None) => true,
    }
}
