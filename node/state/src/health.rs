//! Tracks why this node is not Ready, and which resources it is short of. Each part of the daemon
//! reports its own problem.

use std::collections::BTreeMap;

use tokio::sync::watch;

/// `caravel doctor` recognizes this text, so it must not change.
pub const NO_POD_RANGE: &str = "container runtime network not ready: NetworkReady=false reason:NetworkPluginNotReady message:the node has no pod range yet";

/// The source of a problem. The variants are in the order in which the Ready condition lists their problems.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    Shutdown,
    /// The node's IP address is not on any network interface.
    Address,
    Certificate,
    Runtime,
    Network,
    Cni,
    /// The nftables rules of Services cannot be applied.
    Rules,
    /// A helper process of the node, such as its DNS server, keeps exiting.
    HelperProcesses,
    /// Pods cannot reach DNS, the API or other pods.
    Reachability,
    /// One of the daemon's supervised tasks is down or stalled.
    Components,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pressures {
    pub memory: bool,
    pub disk: bool,
    pub pids: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    pub problems: BTreeMap<Part, String>,
    pub pressures: Pressures,
}

impl Health {
    pub fn starting() -> Self {
        Self {
            problems: BTreeMap::from([(Part::Network, NO_POD_RANGE.to_owned())]),
            ..Self::default()
        }
    }

    pub fn is_ready(&self) -> bool {
        self.problems.is_empty()
    }

    pub fn is_shutting_down(&self) -> bool {
        self.problems.contains_key(&Part::Shutdown)
    }

    pub fn message(&self) -> String {
        let all: Vec<&str> = self.problems.values().map(String::as_str).collect();
        all.join("; ")
    }
}

/// Sets or clears a part's problem. Subscribers are woken only if that is a change.
pub fn report(health: &watch::Sender<Health>, part: Part, problem: Option<String>) {
    health.send_if_modified(|health| {
        if health.problems.get(&part) == problem.as_ref() {
            return false;
        }
        match problem {
            Some(problem) => {
                tracing::warn!("the node is not ready: {problem}");
                health.problems.insert(part, problem)
            }
            None => health.problems.remove(&part),
        };
        true
    });
}
