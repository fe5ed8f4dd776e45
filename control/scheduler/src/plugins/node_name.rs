//! `NodeName`: a pod with `spec.nodeName` fits only on that node.

use super::{Filter, Verdict};
use crate::cache::cluster::Cluster;
use crate::cache::pod::PodView;

pub fn filter<'a>(pod: &'a PodView, _: &'a Cluster) -> Option<Filter<'a>> {
    let wanted = pod.node.as_deref()?;
    Some(Box::new(move |node| {
        if node.name == wanted {
            Verdict::Fits
        } else {
            Verdict::unresolvable("node(s) didn't match the requested node name")
        }
    }))
}
