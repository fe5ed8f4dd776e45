//! Serves `?report=history` on a node's or a pod's metrics: its CPU and memory usage in the last
//! hour. Any user who may get the current usage may also get the history.

use caravel_api::{ApiError, ResourceType};
use caravel_apiserver::{ComputedRequest, ComputedResponse, Item};
use caravel_store::Snapshot;
use caravel_usage::Usages;
use serde::Serialize;

#[derive(Serialize)]
struct UsageHistory {
    /// Each sample is its Unix time in seconds, the CPU cores and the bytes of memory.
    samples: Vec<(u32, f32, f32)>,
}

/// Returns the history of the requested object. `resource_type` is Node or Pod.
pub(crate) fn answer(
    usages: &Usages,
    snapshot: &Snapshot,
    resource_type: &ResourceType,
    request: &ComputedRequest<'_>,
) -> Result<ComputedResponse, ApiError> {
    let entry = snapshot
        .entry(&resource_type.key(request.namespace, request.name))
        .ok_or_else(|| ApiError::not_found_in("", request.resource, request.name))?;
    let samples = match (resource_type.is_namespaced(), entry.meta.node.as_deref()) {
        (false, _) => usages.history(request.name, None),
        (true, Some(node)) => usages.history(node, Some((request.namespace, request.name))),
        (true, None) => Vec::new(),
    };
    // Samples from before the object was created belong to a deleted object of the same name.
    let created = entry.meta.created.map_or(0, |time| time.as_second());
    let since_creation = samples
        .iter()
        .filter(|sample| i64::from(sample.at) >= created);
    let history = UsageHistory {
        samples: since_creation
            .map(|sample| (sample.at, sample.cores, sample.bytes))
            .collect(),
    };
    Ok(ComputedResponse::one(
        "UsageHistory",
        Item::new(&history, Vec::new())?,
    ))
}
