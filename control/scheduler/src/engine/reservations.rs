//! Pods that have been assigned a node and wait for their volumes. They have left the scheduling
//! queue, and their resources on the node stay reserved.
//!
//! Upstream: the Reserve and PreBind phases of `plugins/volumebinding`.

use std::collections::BTreeMap;

use caravel_api::ObjectName;
use tokio::time::Instant;

use crate::engine::held_pod::StoredPod;

pub struct Reservation {
    pub pod: StoredPod,
    pub node: String,
    /// The PersistentVolumes that were chosen for the pod's claims.
    pub volumes: Vec<String>,
    /// Whether the scheduler's writes for the pod have succeeded. They bind a chosen volume to its
    /// claim, or tell a provisioner which node was selected.
    writes_succeeded: bool,
    /// When the wait for the volumes times out.
    deadline: Instant,
}

#[derive(Default)]
pub struct Reservations(BTreeMap<ObjectName, Reservation>);

impl Reservations {
    pub fn begin(
        &mut self,
        name: ObjectName,
        pod: StoredPod,
        node: String,
        volumes: Vec<String>,
        deadline: Instant,
    ) {
        let reservation = Reservation {
            pod,
            node,
            volumes,
            writes_succeeded: false,
            deadline,
        };
        self.0.insert(name, reservation);
    }

    pub fn mark_written(&mut self, name: &ObjectName) {
        if let Some(reservation) = self.0.get_mut(name) {
            reservation.writes_succeeded = true;
        }
    }

    /// Whether the volume was chosen for a pod's claim. The datastore may not show that choice yet.
    pub fn is_promised(&self, volume: &str) -> bool {
        self.0
            .values()
            .any(|reservation| reservation.volumes.iter().any(|name| name == volume))
    }

    pub fn get(&self, name: &ObjectName) -> Option<&Reservation> {
        self.0.get(name)
    }

    pub fn end(&mut self, name: &ObjectName) -> Option<Reservation> {
        self.0.remove(name)
    }

    /// The pods whose writes have succeeded, and which now wait for their claims to be bound.
    pub fn waiting(&self) -> Vec<ObjectName> {
        let waiting = self
            .0
            .iter()
            .filter(|(_, reservation)| reservation.writes_succeeded);
        waiting.map(|(name, _)| name.clone()).collect()
    }

    pub fn overdue(&self, now: Instant) -> Vec<ObjectName> {
        let late = self
            .0
            .iter()
            .filter(|(_, reservation)| reservation.deadline <= now);
        late.map(|(name, _)| name.clone()).collect()
    }

    pub fn next_due(&self) -> Option<Instant> {
        self.0
            .values()
            .map(|reservation| reservation.deadline)
            .min()
    }
}
