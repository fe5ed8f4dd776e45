//! Tracks which DRA devices are allocated. Allocations are reference-counted, because the same
//! allocation is added twice: first when the scheduler makes it, and again when the watch shows it
//! in the stored ResourceClaim.

use std::collections::{BTreeMap, HashMap};

use caravel_controllers::devices::claims::results;
use k8s_openapi::api::resource::v1::{AllocationResult, DeviceRequestAllocationResult};

use super::capacity::amount;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct DeviceId {
    pub driver: String,
    pub pool: String,
    pub device: String,
}

impl DeviceId {
    pub fn new(driver: &str, pool: &str, device: &str) -> DeviceId {
        DeviceId {
            driver: driver.to_owned(),
            pool: pool.to_owned(),
            device: device.to_owned(),
        }
    }
}

/// The allocations of one device.
#[derive(Clone, Debug, Default)]
pub struct Use {
    /// The reference count of each `shareID`. A *share* is one allocation of a device that allows
    /// several. The key `None` is an exclusive allocation of the whole device.
    shares: HashMap<Option<String>, usize>,
    /// The consumed amount of each capacity, in billionths.
    consumed: BTreeMap<String, i128>,
}

impl Use {
    pub fn is_exclusive(&self) -> bool {
        self.shares.contains_key(&None)
    }

    pub fn consumed(&self, capacity: &str) -> i128 {
        self.consumed.get(capacity).copied().unwrap_or(0)
    }

    /// Adds the result's capacity if `sign` is 1, and subtracts it if `sign` is -1.
    fn consume(&mut self, result: &DeviceRequestAllocationResult, sign: i128) {
        for (name, quantity) in result.consumed_capacity.iter().flatten() {
            let sum = self.consumed.entry(name.clone()).or_default();
            *sum = sum.saturating_add(amount(quantity).nanos().saturating_mul(sign));
        }
    }
}

/// The allocations of all devices.
#[derive(Clone, Debug, Default)]
pub struct Usage(HashMap<DeviceId, Use>);

impl Usage {
    pub fn of(&self, device: &DeviceId) -> Option<&Use> {
        self.0.get(device)
    }

    pub fn add(&mut self, allocation: &AllocationResult) {
        for (id, result) in counted(allocation) {
            let used = self.0.entry(id).or_default();
            let count = used.shares.entry(result.share_id.clone()).or_default();
            *count += 1;
            if *count == 1 {
                used.consume(result, 1);
            }
        }
    }

    /// Removes one reference to an allocation. Returns true if a device or a share became free.
    pub fn remove(&mut self, allocation: &AllocationResult) -> bool {
        let mut freed = false;
        for (id, result) in counted(allocation) {
            let Some(used) = self.0.get_mut(&id) else {
                continue;
            };
            match used.shares.get_mut(&result.share_id) {
                Some(count @ 2..) => *count -= 1,
                Some(_) => {
                    used.shares.remove(&result.share_id);
                    used.consume(result, -1);
                    freed = true;
                }
                None => {}
            }
            if used.shares.is_empty() {
                self.0.remove(&id);
            }
        }
        freed
    }
}

/// The allocation's results that occupy a device. A result with `adminAccess` does not, because the
/// device stays available.
fn counted(
    allocation: &AllocationResult,
) -> impl Iterator<Item = (DeviceId, &DeviceRequestAllocationResult)> {
    let all_results = results(allocation).iter();
    all_results
        .filter(|result| result.admin_access != Some(true))
        .map(|result| {
            (
                DeviceId::new(&result.driver, &result.pool, &result.device),
                result,
            )
        })
}
