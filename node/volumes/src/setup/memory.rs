//! The size of a volume in memory, in bytes. Follows `calculateEmptyDirMemorySize` of `pkg/volume/emptydir`.

use caravel_api::quantity::Quantity;
use caravel_pod::resources::ceiling;
use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod};

use crate::sources::downward::Facts;

/// The pod's memory limit, or the node's allocatable memory if that is less.
pub(super) fn of_pod(pod: &Pod, facts: &Facts) -> Option<u64> {
    let limit = pod.spec.as_ref().and_then(|spec| ceiling(spec, "memory"));
    let limit = limit.and_then(|limit| positive(limit.value()));
    limit
        .into_iter()
        .chain(positive(facts.allocatable_memory))
        .min()
}

/// The volume's `sizeLimit`, or the result of [`of_pod`] if that is less.
pub(super) fn of_empty_dir(source: &EmptyDirVolumeSource, pod: &Pod, facts: &Facts) -> Option<u64> {
    let size_limit = source.size_limit.as_ref();
    let size_limit = size_limit.and_then(|limit| positive(Quantity::parse(&limit.0).ok()?.value()));
    size_limit.into_iter().chain(of_pod(pod, facts)).min()
}

fn positive(bytes: i64) -> Option<u64> {
    u64::try_from(bytes).ok().filter(|bytes| *bytes > 0)
}
