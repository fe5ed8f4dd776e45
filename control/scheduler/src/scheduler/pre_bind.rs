//! The PreBind phase for volumes. Once the scheduler has chosen a node for a pod, the pod keeps a
//! *reservation* of that node until all its PersistentVolumeClaims are bound. Only then is the pod
//! itself bound to the node.

use caravel_api::{ApiError, ObjectName};
use caravel_store::Snapshot;
use tokio::time::Instant;

use super::Scheduler;
use crate::engine::reservations::Reservation;
use crate::volumes;

impl Scheduler {
    /// Handles the result of the API writes that bind a pod's claims to volumes, or that select the
    /// node on which their volumes are provisioned.
    pub(super) fn volume_writes_finished(
        &mut self,
        name: &ObjectName,
        result: &Result<(), ApiError>,
        snapshot: &Snapshot,
        now: Instant,
    ) {
        match result {
            _ if self.volume_waits.get(name).is_none() => {}
            Ok(()) => {
                self.volume_waits.mark_written(name);
                self.check_volumes(name, snapshot, now);
            }
            // The decision was based on stale objects.
            Err(error) if error.is_conflict() || error.is_not_found() => self.retry(name, now),
            Err(error) => self.fail_volume_binding(name, &error.to_string(), now),
        }
    }

    /// If the pod's claims are all bound, queues the next step towards binding the pod. If a claim
    /// cannot be bound, fails the scheduling attempt. Otherwise the pod keeps waiting.
    pub(super) fn check_volumes(&mut self, name: &ObjectName, snapshot: &Snapshot, now: Instant) {
        let Some(reservation) = self.volume_waits.get(name) else {
            return;
        };
        let binding_outcome = match self.cluster.node(&reservation.node) {
            Some(node) => {
                volumes::binding_outcome(&reservation.pod.decode(), node.location(), snapshot)
            }
            None => Some(Err(format!("node {:?} not found", reservation.node))),
        };
        match binding_outcome {
            None => {}
            Some(Ok(())) => {
                if let Some(Reservation { pod, node, .. }) = self.volume_waits.end(name) {
                    let work = self.step_after_volumes(&pod.decode(), node);
                    self.push_step(&pod, work);
                }
            }
            Some(Err(why)) => self.fail_volume_binding(name, &why, now),
        }
    }

    /// Fails the attempt because the pod cannot get its volumes on this node. The pod is retried.
    pub(super) fn fail_volume_binding(&mut self, name: &ObjectName, why: &str, now: Instant) {
        if let Some(pod) = self
            .volume_waits
            .get(name)
            .map(|reservation| reservation.pod.clone())
        {
            let message =
                format!("running PreBind plugin \"VolumeBinding\": binding volumes: {why}");
            self.fail(&pod, &message, now);
        }
    }
}
