//! `NodeResourcesBalancedAllocation`: prefers nodes on which CPU and memory would be equally
//! utilized.
//!
//! A pod without requests has no preference. Upstream: `noderesources/balanced_allocation.go`.

use super::{MAX_SCORE, Score};
use crate::cache::cluster::{Cluster, NodeView};
use crate::cache::pod::PodView;
use crate::cache::resources::Amounts;

pub fn score<'a>(pod: &'a PodView, _: &'a Cluster, _: &[&'a NodeView]) -> Option<Score<'a>> {
    if pod.requests == Amounts::default() {
        return None;
    }
    Some(Box::new(|node| {
        let utilization = |requested: i64, allocatable: i64| {
            (allocatable > 0).then(|| (requested as f64 / allocatable as f64).min(1.0))
        };
        let cpu = utilization(
            node.requested.milli_cpu + pod.requests.milli_cpu,
            node.allocatable.milli_cpu,
        );
        let memory = utilization(
            node.requested.memory + pod.requests.memory,
            node.allocatable.memory,
        );
        // The standard deviation of two values is half of their difference.
        let deviation = match (cpu, memory) {
            (Some(cpu), Some(memory)) => (cpu - memory).abs() / 2.0,
            _ => 0.0,
        };
        ((1.0 - deviation) * MAX_SCORE as f64) as i64
    }))
}
