//! State that lasts as long as the node daemon's process. The state outlives the agent (the
//! daemon's kubelet), which restarts within the process when the node gets new certificates or a
//! new address.

use std::sync::Arc;

use caravel_supervisor::Statuses;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use parking_lot::Mutex;

use super::cri_socket::CriSocket;

/// The process creates this state once, and passes a clone to the agent at each of its starts.
#[derive(Clone, Debug, Default)]
pub struct DaemonState {
    /// The health of the daemon's supervised tasks, inside and outside the agent.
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

/// This machine's knowledge of the *original*: another machine that may run under the same node
/// name, because this machine's disk is a clone of the original's.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum Original {
    /// No Lease of another machine has been seen.
    #[default]
    Unseen,
    /// The node's Lease had this `renewTime` when it was first seen. That does not prove that an
    /// original exists, because this machine may have renewed the Lease itself before a reboot.
    LastRenewed(MicroTime),
    /// The Lease's `renewTime` has changed since, so the original is running. This state is final,
    /// so that the clone cannot take over the node name while the original reboots.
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
