//! A pod goes only where its claims' volumes can be reached, or be had.

use super::{Filter, Verdict};
use crate::cluster::Cluster;
use crate::pod::PodView;

pub fn filter<'a>(pod: &'a PodView, _: &'a Cluster) -> Option<Filter<'a>> {
    if pod.volumes.are_free() {
        return None;
    }
    Some(Box::new(|node| {
        let reasons = pod.volumes.refusals(node.location());
        if reasons.is_empty() {
            return Verdict::Fits;
        }
        Verdict::Unfit {
            reasons: reasons.into_iter().map(Into::into).collect(),
            helpless: true,
        }
    }))
}
