//! The key by which unschedulable pods are grouped for queueing hints. A plugin's *queueing hint*
//! says whether a change in the cluster can make a pod schedulable. Pods with equal keys get the
//! same answer, so when a bound pod changes, the hint is evaluated for only one unschedulable pod
//! of each group.

use caravel_api::{ObjectName, Selector};

use crate::cache::groups::Group;
use crate::cache::pod::PodView;
use crate::cache::pod_info::HostPort;
use crate::cache::resources::Amounts;

/// Everything that a plugin's queueing hint reads from an unschedulable pod when a bound pod
/// changes.
#[derive(PartialEq, Eq, Hash)]
pub enum HintInput {
    Nothing,
    Ports(Vec<HostPort>),
    /// Each requested resource, its amount, and whether a DeviceClass can provide it.
    Resources(Vec<(String, i64, bool)>),
    /// The pod's namespace, and the selectors of its `DoNotSchedule` constraints.
    Spread(String, Vec<Selector>),
    /// The pod's namespace, labels and affinity terms.
    Affinity(Group),
    /// The hint depends on the pod's identity, so the pod is in a group of its own.
    Pod(ObjectName),
}

impl HintInput {
    pub fn resources(pod: &PodView) -> Self {
        // A DeviceClass provides a resource only on nodes that do not advertise it, so ask about a
        // node that advertises nothing.
        let no_allocatable = Amounts::default();
        let needs = pod.needs().map(|(name, wanted)| {
            (
                name.to_owned(),
                wanted,
                pod.devices.class_provides(name, &no_allocatable),
            )
        });
        Self::Resources(needs.collect())
    }

    pub fn spread(pod: &PodView) -> Self {
        let do_not_schedule = pod.spread.iter().filter(|rule| rule.do_not_schedule);
        let selectors = do_not_schedule.map(|rule| rule.selector.clone()).collect();
        Self::Spread(pod.name.namespace.clone(), selectors)
    }
}
