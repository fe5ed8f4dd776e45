//! Limits how much a plugin may add to a pod. LimitRanges and PodPresets apply to every container,
//! so their cost is their size times the number of containers.

use crate::admission::Admission;
use caravel_api::ApiError;
use caravel_pod::spec::containers;
use k8s_openapi::api::core::v1::Pod;
use serde::Serialize;

/// The most bytes that a plugin may add to a pod. A request body has the same limit.
const MAX_BYTES: usize = 3 << 20;

/// Refuses the pod if the JSON size of `applied`, times the number of containers, exceeds the
/// limit. `applied` holds the LimitRanges or PodPresets, and `kind` names them in the error.
pub(crate) fn check_size(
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
