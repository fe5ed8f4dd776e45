//! State that lasts as long as the node daemon's process. The state outlives the agent (the
//! daemon's kubelet), which restarts within the process when the node gets new certificates or a
//! new address.

use std::path::PathBuf;
use std::sync::Arc;

use caravel_client::fence::Cluster;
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
    /// The file that records the cluster's ID and its generation, which rises with each restore.
    pub cluster_file: PathBuf,
    pub(crate) membership: Arc<Mutex<Membership>>,
    pub(crate) reported: Arc<Mutex<Option<Node>>>,
    pub(crate) cri_socket: CriSocket,
    pub(crate) original: Arc<Mutex<Original>>,
}

impl DaemonState {
    /// The Node as the API returned it when this process last wrote its status.
    pub fn reported_node(&self) -> Option<Node> {
        self.reported.lock().clone()
    }

    /// Reads the cluster that the node talks to. This function blocks.
    pub(crate) fn cluster(&self) -> Option<Cluster> {
        serde_json::from_slice(&std::fs::read(&self.cluster_file).ok()?).ok()
    }
}

/// Whether this process has had a Node.
#[derive(Clone, Debug, Default)]
pub(crate) enum Membership {
    #[default]
    Unregistered,
    /// The Node was last seen in this cluster, if the cluster was known.
    Registered(Option<Cluster>),
}

impl Membership {
    /// Whether a missing Node may be created in `current`. That takes a start of the daemon, or a
    /// datastore that was restored or replaced. In any other case, somebody has deleted the Node.
    pub fn may_create_node(&self, current: Option<&Cluster>) -> bool {
        match (self, current) {
            (Self::Unregistered, _) => true,
            (Self::Registered(Some(last)), Some(current)) => last != current,
            (Self::Registered(_), _) => false,
        }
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

    #[test]
    fn a_missing_node_is_created_only_at_the_start_or_after_a_restore() {
        let cluster = |generation| {
            let id = "a".to_owned();
            Some(Cluster { id, generation })
        };
        for (membership, current, expected) in [
            (Membership::Unregistered, None, true),
            (Membership::Registered(cluster(1)), cluster(2), true),
            (Membership::Registered(cluster(1)), cluster(1), false),
            (Membership::Registered(cluster(1)), None, false),
            (Membership::Registered(None), cluster(1), false),
        ] {
            let found = membership.may_create_node(current.as_ref());
            assert_eq!(found, expected, "{membership:?} {current:?}");
        }
    }
}
