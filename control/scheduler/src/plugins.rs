//! The filter and score plugins, as one list in the order in which they run.
//!
//! Order and weights are those of upstream's default profile
//! (`pkg/scheduler/apis/config/v1/default_plugins.go`).
//! `ImageLocality` is absent, because nodes here share images with each other. `NetworkPolicy` is
//! Caravel's own.

use std::borrow::Cow;

use crate::cache::cluster::{Change, Cluster, NodeView};
use crate::cache::pod::PodView;
use hint_input::HintInput;

mod advice;
mod allocation;
mod balanced_allocation;
mod dynamic_resources;
pub mod hint_input;
mod hints;
mod inter_pod_affinity;
mod network_policy;
mod node_affinity;
mod node_name;
mod node_ports;
mod node_resources;
mod node_unschedulable;
mod taint_toleration;
mod topology_spread;
mod volume_binding;
mod volume_limits;
mod volume_restrictions;

/// Upstream's `MaxNodeScore`.
pub const MAX_SCORE: i64 = 100;

/// A filter's result for one node.
#[derive(Clone, Debug, PartialEq)]
pub enum Verdict {
    Fits,
    /// The node is rejected. `unresolvable` means that preemption cannot help (upstream's
    /// `UnschedulableAndUnresolvable`).
    Unfit {
        reasons: Vec<Cow<'static, str>>,
        unresolvable: bool,
    },
}

impl Verdict {
    /// Rejects the node for a reason that preemption may resolve.
    pub fn unschedulable(reason: &'static str) -> Verdict {
        Verdict::Unfit {
            reasons: vec![Cow::Borrowed(reason)],
            unresolvable: false,
        }
    }

    /// Rejects the node for a reason that preemption cannot resolve.
    pub fn unresolvable(reason: &'static str) -> Verdict {
        Verdict::Unfit {
            reasons: vec![Cow::Borrowed(reason)],
            unresolvable: true,
        }
    }
}

pub type Filter<'a> = Box<dyn Fn(&NodeView) -> Verdict + 'a>;
pub type Score<'a> = Box<dyn Fn(&NodeView) -> i64 + 'a>;

/// A scheduler plugin. `filter` and `score.prepare` run once for each pod, and return a closure
/// that is then called for each node. They return `None` if the plugin does not apply to the pod.
#[derive(Debug)]
pub struct Plugin {
    pub name: &'static str,
    pub filter: Option<for<'a> fn(&'a PodView, &'a Cluster) -> Option<Filter<'a>>>,
    pub score: Option<Scoring>,
    /// The queueing hint: whether this change can help a pod that the filter rejected.
    pub helps: fn(&PodView, Change<'_>) -> bool,
    /// Extracts the fields of an unschedulable pod that `helps` reads. For a [`Change::Pod`],
    /// the scheduler calls `helps` once for all pods with an equal value, so omit no such field.
    pub hint_input: fn(&PodView) -> HintInput,
    /// Suggests what a user can do about a node that the filter rejected.
    pub advice: fn(&PodView, &NodeView) -> Vec<String>,
}

#[derive(Debug)]
pub struct Scoring {
    pub weight: i64,
    /// Prepares the score for one pod. The last argument is the feasible nodes.
    pub prepare: for<'a> fn(&'a PodView, &'a Cluster, &[&'a NodeView]) -> Option<Score<'a>>,
    pub normalise: fn(&mut [i64]),
}

impl Plugin {
    /// A plugin that does nothing. It supplies the defaults for the entries of `PLUGINS`.
    const fn named(name: &'static str) -> Plugin {
        Plugin {
            name,
            filter: None,
            score: None,
            helps: |_, _| false,
            hint_input: |_| HintInput::Nothing,
            advice: |_, _| Vec::new(),
        }
    }
}

pub static PLUGINS: &[Plugin] = &[
    Plugin {
        filter: Some(node_unschedulable::filter),
        helps: hints::uncordoned,
        advice: advice::uncordon,
        ..Plugin::named("NodeUnschedulable")
    },
    Plugin {
        filter: Some(node_name::filter),
        ..Plugin::named("NodeName")
    },
    Plugin {
        filter: Some(taint_toleration::filter),
        score: Some(Scoring {
            weight: 3,
            prepare: taint_toleration::score,
            normalise: normalise_lowest_best,
        }),
        helps: hints::taints,
        advice: advice::taints,
        ..Plugin::named("TaintToleration")
    },
    Plugin {
        filter: Some(node_affinity::filter),
        score: Some(Scoring {
            weight: 2,
            prepare: node_affinity::score,
            normalise: normalise_highest_best,
        }),
        helps: hints::labels,
        advice: advice::labels,
        ..Plugin::named("NodeAffinity")
    },
    Plugin {
        filter: Some(network_policy::filter),
        helps: network_policy::helps,
        advice: network_policy::advice,
        ..Plugin::named("NetworkPolicy")
    },
    Plugin {
        filter: Some(node_ports::filter),
        helps: hints::ports,
        hint_input: |pod| HintInput::Ports(pod.ports.clone()),
        advice: advice::ports,
        ..Plugin::named("NodePorts")
    },
    Plugin {
        filter: Some(node_resources::filter),
        score: Some(Scoring {
            weight: 1,
            prepare: allocation::score,
            normalise: keep_scores,
        }),
        helps: hints::resources,
        hint_input: HintInput::resources,
        advice: advice::resources,
        ..Plugin::named("NodeResourcesFit")
    },
    Plugin {
        filter: Some(volume_restrictions::filter),
        helps: hints::claims,
        hint_input: |pod| HintInput::Pod(pod.name.clone()),
        advice: advice::claims,
        ..Plugin::named("VolumeRestrictions")
    },
    Plugin {
        filter: Some(volume_limits::filter),
        helps: volume_limits::helps,
        ..Plugin::named("NodeVolumeLimits")
    },
    Plugin {
        filter: Some(volume_binding::filter),
        helps: hints::labels,
        advice: advice::volumes,
        ..Plugin::named("VolumeBinding")
    },
    Plugin {
        filter: Some(topology_spread::filter),
        score: Some(Scoring {
            weight: 2,
            prepare: topology_spread::score,
            normalise: topology_spread::normalise,
        }),
        helps: hints::spread,
        hint_input: HintInput::spread,
        advice: advice::spread,
        ..Plugin::named("PodTopologySpread")
    },
    Plugin {
        filter: Some(inter_pod_affinity::filter),
        score: Some(Scoring {
            weight: 2,
            prepare: inter_pod_affinity::score,
            normalise: inter_pod_affinity::normalise,
        }),
        helps: hints::affinity,
        hint_input: |pod| HintInput::Affinity(pod.group()),
        advice: advice::affinity,
        ..Plugin::named("InterPodAffinity")
    },
    Plugin {
        filter: Some(dynamic_resources::filter),
        score: Some(Scoring {
            weight: 2,
            prepare: dynamic_resources::score,
            normalise: normalise_highest_best,
        }),
        helps: dynamic_resources::helps,
        advice: dynamic_resources::advice,
        ..Plugin::named(crate::devices::PLUGIN)
    },
    Plugin {
        score: Some(Scoring {
            weight: 1,
            prepare: balanced_allocation::score,
            normalise: keep_scores,
        }),
        ..Plugin::named("NodeResourcesBalancedAllocation")
    },
];

fn keep_scores(_: &mut [i64]) {}

/// Upstream's `DefaultNormalizeScore`: scales the scores so that the highest becomes 100.
fn normalise_highest_best(scores: &mut [i64]) {
    let max = scores.iter().copied().max().unwrap_or(0);
    if max > 0 {
        for score in scores {
            *score = *score * MAX_SCORE / max;
        }
    }
}

/// The reverse of `normalise_highest_best`: a score of 0 becomes 100, and the highest becomes 0.
fn normalise_lowest_best(scores: &mut [i64]) {
    let max = scores.iter().copied().max().unwrap_or(0);
    for score in scores {
        let scaled = if max == 0 {
            0
        } else {
            *score * MAX_SCORE / max
        };
        *score = MAX_SCORE - scaled;
    }
}
