//! The filter of `NodeResourcesFit`: the requests of a node's pods must not exceed its allocatable
//! resources.

use std::borrow::Cow;

use super::{Filter, Verdict};
use crate::cache::cluster::Cluster;
use crate::cache::pod::PodView;

pub fn filter<'a>(pod: &'a PodView, _: &'a Cluster) -> Option<Filter<'a>> {
    let requests: Vec<_> = pod.needs().collect();
    Some(Box::new(move |node| {
        let mut insufficient = InsufficientResources::default();
        if node.pods.len() as i64 + 1 > node.max_pods {
            insufficient.reasons.push(Cow::Borrowed("Too many pods"));
        }
        // Skip the extended resources that the pod gets from a DeviceClass on this node.
        for (name, wanted) in requests
            .iter()
            .filter(|need| !pod.devices.class_provides(need.0, &node.allocatable))
        {
            insufficient.check(
                name,
                *wanted,
                node.requested.get(name),
                node.allocatable.get(name),
            );
        }
        insufficient.verdict()
    }))
}

/// The resources that a node has too little of for a pod.
#[derive(Default)]
struct InsufficientResources {
    reasons: Vec<Cow<'static, str>>,
    /// Whether the pod requests more than the whole node has, so that preemption cannot help.
    unresolvable: bool,
}

impl InsufficientResources {
    fn check(&mut self, name: &str, wanted: i64, used: i64, allocatable: i64) {
        if wanted > allocatable - used {
            self.reasons.push(match name {
                "cpu" => Cow::Borrowed("Insufficient cpu"),
                "memory" => Cow::Borrowed("Insufficient memory"),
                _ => Cow::Owned(format!("Insufficient {name}")),
            });
            self.unresolvable |= wanted > allocatable;
        }
    }

    fn verdict(self) -> Verdict {
        if self.reasons.is_empty() {
            Verdict::Fits
        } else {
            Verdict::Unfit {
                reasons: self.reasons,
                unresolvable: self.unresolvable,
            }
        }
    }
}
