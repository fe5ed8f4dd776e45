//! Events and API writes that are shared by the PersistentVolume binder and the volume
//! provisioners.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

use crate::engine::events::EventRecord;
use crate::engine::writes::action::{Action, Plan, reference};
use crate::storage::binding;

/// The `source` of events about volumes and claims.
pub const COMPONENT: &str = "persistentvolume-controller";

/// Prevents the removal of a PersistentVolume until its data has been deleted.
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

/// Returns the writes that set the phase Failed on a volume that could not be reclaimed, and emit a
/// warning Event. There are none if the volume is already Failed.
pub(crate) fn failed(volume: &PersistentVolume, reason: &str, message: &str) -> Plan {
    let Some(failed_volume) = binding::volume_with_phase(volume, "Failed", message) else {
        return Plan::nothing();
    };
    let event = EventRecord::warning(reference(volume), COMPONENT, reason, message);
    Plan::of(vec![
        Action::update_status(&failed_volume),
        Action::Emit(event),
    ])
}

/// The writes that remove the PersistentVolume once its data has been deleted.
pub(super) fn remove_object(volume: &PersistentVolume) -> Vec<Action> {
    let mut actions = Vec::new();
    let mut updated = volume.clone();
    let finalizers = updated.metadata.finalizers.get_or_insert_default();
    let old_count = finalizers.len();
    finalizers.retain(|finalizer| finalizer != FINALIZER);
    if finalizers.len() < old_count {
        actions.push(Action::update(&updated));
    }
    if volume.metadata.deletion_timestamp.is_none() {
        actions.push(Action::delete(volume));
    }
    actions
}
