//! `NodePorts`: rejects nodes on which one of the pod's host ports is in use.

use super::{Filter, Verdict};
use crate::cache::cluster::Cluster;
use crate::cache::pod::PodView;

pub fn filter<'a>(pod: &'a PodView, _: &'a Cluster) -> Option<Filter<'a>> {
    if pod.ports.is_empty() {
        return None;
    }
    Some(Box::new(|node| {
        if pod
            .ports
            .iter()
            .any(|wanted| node.ports.iter().any(|taken| wanted.conflicts(taken)))
        {
            Verdict::unschedulable("node(s) didn't have free ports for the requested pod ports")
        } else {
            Verdict::Fits
        }
    }))
}
