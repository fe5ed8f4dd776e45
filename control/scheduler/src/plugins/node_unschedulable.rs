//! `NodeUnschedulable`: rejects cordoned nodes, unless the pod tolerates the taint that cordoning
//! sets.

use caravel_pod::placement::is_tolerated;
use k8s_openapi::api::core::v1::Taint;

use super::{Filter, Verdict};
use crate::cache::cluster::Cluster;
use crate::cache::pod::PodView;

pub fn filter<'a>(pod: &'a PodView, _: &'a Cluster) -> Option<Filter<'a>> {
    let taint = Taint {
        key: "node.kubernetes.io/unschedulable".to_owned(),
        effect: "NoSchedule".to_owned(),
        ..Taint::default()
    };
    let tolerated = is_tolerated(&taint, &pod.tolerations);
    Some(Box::new(move |node| {
        if node.unschedulable && !tolerated {
            Verdict::unresolvable("node(s) were unschedulable")
        } else {
            Verdict::Fits
        }
    }))
}
