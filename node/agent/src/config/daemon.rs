//! The state of the daemon's process. It outlives the agent, which restarts in the process with new certificates or a new address.

use std::sync::Arc;

use caravel_supervisor::Statuses;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use parking_lot::Mutex;

use super::cri_socket::CriSocket;

/// A process creates one, and passes a clone to each of its agents.
#[derive(Clone, Debug, Default)]
pub struct DaemonState {
    /// Covers the agent's components, and those that the daemon runs beside it.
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

/// The evidence that another machine runs under this node's name.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum Original {
    #[default]
    Unseen,
    LastRenewed(MicroTime),
    /// It has renewed its Lease since, so it keeps its name through its own reboots.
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
