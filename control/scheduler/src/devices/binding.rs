//! The binding conditions of DRA devices: a pod is bound only when the driver reports that its
//! allocated devices are ready.

use std::time::Duration;

use caravel_controllers::devices::claims::{allocation, results};
use caravel_controllers::engine::writes::action::name_of;
use jiff::Timestamp;
use k8s_openapi::api::resource::v1::ResourceClaim;

/// Returns `None` if the claim's devices are ready, and otherwise the time that remains until the
/// timeout. Returns an error if the driver has reported a failure, the timeout has passed, or the
/// claim is no longer allocated.
pub fn remaining_wait(
    claim: &ResourceClaim,
    timeout: Duration,
    now: Timestamp,
) -> Result<Option<Duration>, String> {
    let name = name_of(claim).name;
    let Some(allocation) = allocation(claim) else {
        return Err(format!(
            "claim {} got deallocated elsewhere in the meantime",
            name_of(claim)
        ));
    };
    let mut ready = true;
    for result in results(allocation) {
        let reported = claim
            .status
            .iter()
            .flat_map(|status| &status.devices)
            .flatten();
        let reported = reported.filter(|device| {
            (&device.driver, &device.pool, &device.device)
                == (&result.driver, &result.pool, &result.device)
                && (device.share_id.is_none() || device.share_id == result.share_id)
        });
        let conditions = reported.flat_map(|device| &device.conditions).flatten();
        let met = |name: &String| {
            conditions
                .clone()
                .find(|condition| condition.type_ == *name && condition.status == "True")
        };
        if let Some(failed) = result
            .binding_failure_conditions
            .iter()
            .flatten()
            .find_map(met)
        {
            return Err(format!(
                "device binding failed: claim={name}, reason={}, message={:?}",
                failed.reason, failed.message
            ));
        }
        ready &= result
            .binding_conditions
            .iter()
            .flatten()
            .all(|name| met(name).is_some());
    }
    let since = allocation
        .allocation_timestamp
        .as_ref()
        .map_or(now, |time| time.0);
    let waited = Duration::try_from(now.duration_since(since)).unwrap_or_default();
    match timeout.saturating_sub(waited) {
        _ if ready => Ok(None),
        Duration::ZERO => Err(format!("device binding timeout: claim={name}")),
        left => Ok(Some(left)),
    }
}
