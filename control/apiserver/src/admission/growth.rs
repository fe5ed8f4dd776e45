//! Limits how much a plugin may add to a pod. LimitRanges and PodPresets apply to every container,
//! so their cost is their size times the number of containers.

use super::Admission;
use caravel_api::ApiError;
use caravel_pod::spec::containers;
use k8s_openapi::api::core::v1::Pod;
use serde::Serialize;

/// The same limit as that of a request body.
const MAX_BYTES: usize = 3 << 20;

/// Refuses the pod if `applied`, which are objects of `kind`, exceed the limit once they are repeated for each container.
pub(super) fn check(
    write: &Admission<'_>,
    pod: &Pod,
    kind: &str,
    applied: &impl Serialize,
) -> Result<(), ApiError> {
    let count = pod.spec.iter().flat_map(containers).count();
    let bytes = serde_json::to_vec(applied).map_or(usize::MAX, |json| json.len());
    if count.saturating_mul(bytes) <= MAX_BYTES {
        return Ok(());
    }
    Err(write.forbidden(format!(
        "the namespace's {kind}s ({bytes} bytes) exceed 3 MiB when applied to {count} containers"
    )))
}
