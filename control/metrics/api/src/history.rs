//! `?report=history` on a node's or a pod's metrics: its last hour, for whoever may get its current usage.

use caravel_api::{ApiError, ResourceType};
use caravel_apiserver::{ComputedRequest, ComputedResponse, Item};
use caravel_store::Snapshot;
use caravel_usage::Usages;
use serde::Serialize;

#[derive(Serialize)]
struct UsageHistory {
    /// (seconds since 1970, cores, bytes of memory)
    samples: Vec<(u32, f32, f32)>,
}

/// `resource_type` is that of nodes or of pods.
pub(crate) fn answer(
    usages: &Usages,
    snapshot: &Snapshot,
    resource_type: &ResourceType,
    asked: &ComputedRequest<'_>,
) -> Result<ComputedResponse, ApiError> {
    let entry = snapshot
        .entry(&resource_type.key(asked.namespace, asked.name))
        .ok_or_else(|| ApiError::not_found_in("", asked.resource, asked.name))?;
    let samples = match (resource_type.is_namespaced(), entry.meta.node.as_deref()) {
        (false, _) => usages.history(asked.name, None),
        (true, Some(node)) => usages.history(node, Some((asked.namespace, asked.name))),
        (true, None) => Vec::new(),
    };
    // Earlier samples are of another object with this name.
    let created = entry.meta.created.map_or(0, |it| it.as_second());
    let own = samples.iter().filter(|it| i64::from(it.at) >= created);
    let history = UsageHistory {
        samples: own.map(|it| (it.at, it.cores, it.bytes)).collect(),
    };
    Ok(ComputedResponse::one(
        "UsageHistory",
        Item::new(&history, Vec::new())?,
    ))
}
