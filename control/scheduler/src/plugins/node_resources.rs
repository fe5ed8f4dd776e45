//! What pods on a node ask for together is not more than the node has.

use std::borrow::Cow;

use super::{Filter, Verdict};
use crate::cache::cluster::Cluster;
use crate::cache::pod::PodView;

pub fn filter<'a>(pod: &'a PodView, _: &'a Cluster) -> Option<Filter<'a>> {
    let needs: Vec<_> = pod.needs().collect();
    Some(Box::new(move |node| {
        let mut lack = InsufficientResources::default();
        if node.pods.len() as i64 + 1 > node.max_pods {
            lack.reasons.push(Cow::Borrowed("Too many pods"));
        }
        for (name, wanted) in needs
            .iter()
            .filter(|it| !pod.devices.provide(it.0, &node.allocatable))
        {
            lack.check(
                name,
                *wanted,
                node.requested.get(name),
                node.allocatable.get(name),
            );
        }
        lack.verdict()
    }))
}

/// The resources that a node has too little of for a pod.
#[derive(Default)]
struct InsufficientResources {
    reasons: Vec<Cow<'static, str>>,
    /// More is asked for than the whole node has.
    helpless: bool,
}

impl InsufficientResources {
    fn check(&mut self, name: &str, wanted: i64, used: i64, has: i64) {
        if wanted > has - used {
            self.reasons.push(match name {
                "cpu" => Cow::Borrowed("Insufficient cpu"),
                "memory" => Cow::Borrowed("Insufficient memory"),
                _ => Cow::Owned(format!("Insufficient {name}")),
            });
            self.helpless |= wanted > has;
        }
    }

    fn verdict(self) -> Verdict {
        if self.reasons.is_empty() {
            Verdict::Fits
        } else {
            Verdict::Unfit {
                reasons: self.reasons,
                helpless: self.helpless,
            }
        }
    }
}
