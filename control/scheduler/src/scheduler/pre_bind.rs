//! PreBind: a pod that has its node is bound once its claims are bound.

use caravel_api::{ApiError, ObjectName};
use caravel_store::Snapshot;
use tokio::time::Instant;

use super::Scheduler;
use crate::engine::reservations::Reservation;
use crate::volumes;

impl Scheduler {
    /// What a pod's claims are to get was written, or not.
    pub(super) fn reserved(
        &mut self,
        name: &ObjectName,
        result: &Result<(), ApiError>,
        snapshot: &Snapshot,
        now: Instant,
    ) {
        match result {
            _ if self.reservations.get(name).is_none() => {}
            Ok(()) => {
                self.reservations.written(name);
                self.look_at_volumes(name, snapshot, now);
            }
            // The decision was based on stale objects.
            Err(error) if error.is_conflict() || error.is_not_found() => self.retry(name, now),
            Err(error) => self.give_up(name, &error.to_string(), now),
        }
    }

    pub(super) fn look_at_volumes(&mut self, name: &ObjectName, snapshot: &Snapshot, now: Instant) {
        let Some(reservation) = self.reservations.get(name) else {
            return;
        };
        let settled = match self.cluster.node(&reservation.node) {
            Some(node) => volumes::settled(&reservation.pod.decode(), node.location(), snapshot),
            None => Some(Err(format!("node {:?} not found", reservation.node))),
        };
        match settled {
            None => {}
            Some(Ok(())) => {
                if let Some(Reservation { pod, node, .. }) = self.reservations.end(name) {
                    let work = self.bind(&pod.decode(), node);
                    self.ask(&pod, work);
                }
            }
            Some(Err(why)) => self.give_up(name, &why, now),
        }
    }

    /// The pod does not get its volumes on this node: it is tried again.
    pub(super) fn give_up(&mut self, name: &ObjectName, why: &str, now: Instant) {
        if let Some(pod) = self.reservations.get(name).map(|held| held.pod.clone()) {
            let message =
                format!("running PreBind plugin \"VolumeBinding\": binding volumes: {why}");
            self.fail(&pod, &message, now);
        }
    }
}
