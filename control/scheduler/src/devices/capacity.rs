//! Consumable capacity in DRA: computes how much of a shared device a request consumes, according
//! to the device's request policy.

use std::collections::BTreeMap;

use caravel_api::Quantity;
use k8s_openapi::api::resource::v1::{CapacityRequirements, Device, DeviceCapacity};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;

/// Parses a quantity. Validation has already refused invalid ones.
pub fn amount(quantity: &ApiQuantity) -> Quantity {
    Quantity::try_from(quantity).unwrap_or_else(|_| Quantity::from_value(0))
}

/// Returns how much of each of the device's capacities the request consumes. Returns `None` if the
/// device lacks a requested capacity or has too little of it, or if the capacity's request policy
/// refuses the amount.
pub fn consumption(
    requested: Option<&CapacityRequirements>,
    device: &Device,
) -> Option<BTreeMap<String, Quantity>> {
    let requested = requested.and_then(|capacity| capacity.requests.as_ref());
    let has = |name| {
        device
            .capacity
            .as_ref()
            .is_some_and(|all| all.contains_key(name))
    };
    if !requested.into_iter().flatten().all(|(name, _)| has(name)) {
        return None;
    }
    let each = device.capacity.iter().flatten().map(|(name, capacity)| {
        let consumed = rounded(requested.and_then(|requests| requests.get(name)), capacity)?;
        let fits = !consumed.is_negative() && consumed <= amount(&capacity.value);
        fits.then(|| (name.clone(), consumed))
    });
    each.collect()
}

/// Rounds the requested amount up to an amount that the request policy allows. If no amount is
/// requested, returns the policy's default, or else the whole capacity.
///
/// For example, with a `validRange` from 1Gi to 4Gi in steps of 1Gi, 1Mi becomes 1Gi, 2500Mi
/// becomes 3Gi, and 5Gi is refused with `None`.
fn rounded(requested: Option<&ApiQuantity>, capacity: &DeviceCapacity) -> Option<Quantity> {
    let policy = capacity.request_policy.as_ref();
    let Some(requested) = requested.map(amount) else {
        let default = policy.and_then(|policy| policy.default.as_ref());
        return Some(amount(default.unwrap_or(&capacity.value)));
    };
    if let Some(values) = policy.and_then(|policy| policy.valid_values.as_ref()) {
        return values
            .iter()
            .map(amount)
            .filter(|value| *value >= requested)
            .min();
    }
    let Some(range) = policy.and_then(|policy| policy.valid_range.as_ref()) else {
        return Some(requested);
    };
    let min = amount(&range.min);
    let consumed = match range.step.as_ref().map(|step| amount(step).value()) {
        _ if requested <= min => min,
        Some(step @ 1..) => {
            // The padding is the distance up to the next amount of the form `min + n * step`.
            let padding = min.value().checked_sub(requested.value())?.rem_euclid(step);
            Quantity::from_bytes(requested.value().checked_add(padding)?)
        }
        _ => requested,
    };
    let allowed = range.max.as_ref().is_none_or(|max| consumed <= amount(max));
    allowed.then_some(consumed)
}
