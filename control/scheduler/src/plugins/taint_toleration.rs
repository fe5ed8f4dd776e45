//! `TaintToleration`: rejects nodes with a NoSchedule or NoExecute taint that the pod does not tolerate, and
//! prefers nodes with few untolerated PreferNoSchedule taints.

use caravel_pod::placement::is_tolerated;
use k8s_openapi::api::core::v1::Taint;

use super::{Filter, Score, Verdict};
use crate::cache::cluster::{Cluster, NodeView};
use crate::cache::pod::PodView;

pub fn filter<'a>(pod: &'a PodView, _: &'a Cluster) -> Option<Filter<'a>> {
    Some(Box::new(|node| match node.untolerated(pod).next() {
        None => Verdict::Fits,
        Some(_) => Verdict::unresolvable("node(s) had untolerated taint(s)"),
    }))
}

pub fn score<'a>(pod: &'a PodView, _: &'a Cluster, _: &[&'a NodeView]) -> Option<Score<'a>> {
    Some(Box::new(|node| {
        let disliked = |taint: &&Taint| {
            taint.effect == "PreferNoSchedule" && !is_tolerated(taint, &pod.tolerations)
        };
        node.taints.iter().filter(disliked).count() as i64
    }))
}
