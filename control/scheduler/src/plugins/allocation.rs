//! The score of `NodeResourcesFit`: prefers the node that would be emptiest, unless the profile has
//! another strategy.
//!
//! The fields `scoring_requests` and `scoring_requested` assume default amounts for containers
//! that request no CPU or memory. Upstream: `noderesources/resource_allocation.go`.

use super::{MAX_SCORE, Score};
use crate::cache::cluster::{Cluster, NodeView};
use crate::cache::pod::PodView;
use crate::config::args::Strategy;

pub fn score<'a>(pod: &'a PodView, _: &'a Cluster, _: &[&'a NodeView]) -> Option<Score<'a>> {
    Some(Box::new(|node| {
        let (mut sum, mut weights) = (0, 0);
        for (name, weight) in &pod.args.scored_resources {
            let (wanted, allocatable) =
                (pod.scoring_requests.get(name), node.allocatable.get(name));
            // An extended resource counts only for pods that use it.
            if allocatable <= 0 || (wanted == 0 && name.contains('/')) {
                continue;
            }
            let used = node
                .scoring_requested
                .get(name)
                .saturating_add(wanted)
                .clamp(0, allocatable);
            let percent = |amount: i64| amount.saturating_mul(MAX_SCORE) / allocatable;
            let score = match &pod.args.strategy {
                Strategy::LeastAllocated => percent(allocatable - used),
                Strategy::MostAllocated => percent(used),
                Strategy::Shape(points) => interpolate(points, percent(used)),
            };
            sum += weight * score;
            weights += weight;
        }
        sum / weights.max(1)
    }))
}

fn interpolate(points: &[(i64, i64)], x: i64) -> i64 {
    let (below, above) = points.split_at(points.partition_point(|point| point.0 < x));
    match (below.last(), above.first()) {
        (Some((x0, y0)), Some((x1, y1))) => y0 + (y1 - y0) * (x - x0) / (x1 - x0),
        (below, above) => below.or(above).map_or(0, |point| point.1),
    }
}
