//! Groups unschedulable pods, so that a change of a bound pod is checked against only one of each group.

use caravel_api::{ObjectName, Selector};

use crate::cache::groups::Group;
use crate::cache::pod::PodView;
use crate::cache::pod_info::HostPort;
use crate::cache::resources::Amounts;

/// All that a plugin's hint reads of an unschedulable pod when a bound pod changes.
#[derive(PartialEq, Eq, Hash)]
pub enum HintInput {
    Nothing,
    Ports(Vec<HostPort>),
    /// Each with whether devices can provide it.
    Resources(Vec<(String, i64, bool)>),
    /// The namespace, and the selectors of the hard rules.
    Spread(String, Vec<Selector>),
    Affinity(Group),
    /// The pod is equivalent to no other.
    Pod(ObjectName),
}

impl HintInput {
    pub fn resources(pod: &PodView) -> Self {
        let none = Amounts::default();
        let needs = pod
            .needs()
            .map(|(name, wanted)| (name.to_owned(), wanted, pod.devices.provide(name, &none)));
        Self::Resources(needs.collect())
    }

    pub fn spread(pod: &PodView) -> Self {
        let hard = pod.spread.iter().filter(|rule| rule.hard);
        let selectors = hard.map(|rule| rule.selector.clone()).collect();
        Self::Spread(pod.name.namespace.clone(), selectors)
    }
}
