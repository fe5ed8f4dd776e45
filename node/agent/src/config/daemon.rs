//! State that lasts as long as the daemon's process. It outlives the agent, which restarts within the process when it gets new certificates
//! or a new address.

use std::sync::Arc;

use caravel_supervisor::Statuses;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use parking_lot::Mutex;

use super::cri_socket::CriSocket;

/// A process creates one, and passes a clone to each of its agents.
#[derive(Clone, Debug, Default)]
pub struct DaemonState {
    /// The statuses of the agent's components, and of the other components that the daemon runs.
    pub statuses: Statuses,
    pub(crate) reported: Arc<Mutex<Option<Node>>>,
    pub(crate) cri_socket: CriSocket,
    pub(crate) original: Arc<Mutex<Original>>,
}

impl DaemonState {
    /// The Node as the API returned it when this process last wrote its status.
    pub fn reported_node(&self) -> Option<Node> {
        self.reported.lock().clone()
    }
}

/// The evidence that this machine is a clone, and that the original still runs under the same node name. See `machine::clone_guard`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum Original {
    #[default]
    Unseen,
    LastRenewed(MicroTime),
    /// The original has renewed its Lease since it was first seen. This state is final, so it keeps its name even while it reboots.
    Exists,
}

impl Original {
    pub fn observe(&mut self, renewed: MicroTime) {
        match self {
            Self::Unseen => *self = Self::LastRenewed(renewed),
            Self::LastRenewed(first) if *first != renewed => *self = Self::Exists,
            Self::LastRenewed(_) | Self::Exists => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_renewal_proves_that_the_original_exists() {
        let mut original = Original::Unseen;
        for (second, exists) in [(5, false), (5, false), (15, true), (15, true)] {
            original.observe(MicroTime(jiff::Timestamp::from_second(second).unwrap()));
            assert_eq!(original == Original::Exists, exists, "{second}");
        }
    }
}
