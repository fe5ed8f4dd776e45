//! The events and writes that the binder and the provisioners share.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

use crate::engine::action::{Action, Plan, reference};
use crate::engine::events::EventRecord;
use crate::storage::binding;

/// The `source` of events about volumes and claims.
pub const COMPONENT: &str = "persistentvolume-controller";

/// Holds a volume that is to be deleted until its directory is.
pub const FINALIZER: &str = "kubernetes.io/pv-controller";

pub(crate) fn event(claim: &PersistentVolumeClaim, reason: &str, message: String) -> Action {
    Action::Emit(EventRecord::normal(
        reference(claim),
        COMPONENT,
        reason,
        message,
    ))
}

pub(crate) fn warning(claim: &PersistentVolumeClaim, reason: &str, message: String) -> Action {
    Action::Emit(EventRecord::warning(
        reference(claim),
        COMPONENT,
        reason,
        message,
    ))
}

/// The volume as one that could not be reclaimed, told once.
pub(crate) fn failed(volume: &PersistentVolume, reason: &str, message: &str) -> Plan {
    let Some(told) = binding::volume_in(volume, "Failed", message) else {
        return Plan::nothing();
    };
    let event = EventRecord::warning(reference(volume), COMPONENT, reason, message);
    Plan::of(vec![Action::update_status(&told), Action::Emit(event)])
}

/// The writes that follow the deletion of the volume's data.
pub(super) fn remove_object(volume: &PersistentVolume) -> Vec<Action> {
    let mut actions = Vec::new();
    let mut free = volume.clone();
    let finalizers = free.metadata.finalizers.get_or_insert_default();
    let held = finalizers.len();
    finalizers.retain(|finalizer| finalizer != FINALIZER);
    if finalizers.len() < held {
        actions.push(Action::update(&free));
    }
    if volume.metadata.deletion_timestamp.is_none() {
        actions.push(Action::delete(volume));
    }
    actions
}
