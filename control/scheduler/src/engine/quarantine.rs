//! Quarantines the objects on which the scheduler has panicked, such as pods, nodes and claims.
//! Changes of such an object are hidden from the scheduler until a back-off expires. This module
//! does no I/O, and the caller passes the time.
//!
//! The scheduler calls [`Quarantine::record_panic`] after a panic, and [`Quarantine::hold_back`]
//! for each change. At [`Quarantine::next_due`], it processes the objects from
//! [`Quarantine::release`] again. A pending pod that always causes a panic is tried after 0, 10, 30
//! and 70 seconds, and at last every five minutes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::Key;
use caravel_exporter::warnings::Warning;
use caravel_host::Backoff;
use caravel_store::{Entry, Snapshot};
use tokio::time::Instant;

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(300));
/// The pause for a namespace in which several objects have caused a panic. Each
/// panic costs a rebuild of the scheduler's state, so one namespace could starve the others.
const NAMESPACE_PAUSE: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Quarantine {
    /// The objects that have caused a panic, by UID.
    offenders: BTreeMap<String, Offender>,
    paused_namespaces: BTreeMap<String, Instant>,
    /// The latest version of each object whose changes are being hidden.
    held: BTreeMap<Key, Arc<Entry>>,
    next_due: Option<Instant>,
}

struct Offender {
    namespace: String,
    /// Whether the pod was bound to a node at the time of the panic.
    was_bound: bool,
    backoff: Backoff,
    until: Instant,
    /// Names the object to `caravel doctor`, until the object is deleted or is processed again.
    warning: Option<Warning>,
}

fn is_bound(pod: &Entry) -> bool {
    pod.meta
        .node
        .as_deref()
        .is_some_and(|node| !node.is_empty())
}

impl Quarantine {
    pub fn record_panic(
        &mut self,
        entry: &Entry,
        warning: Warning,
        snapshot: &Snapshot,
        now: Instant,
    ) {
        // Forget deleted objects and expired pauses.
        self.offenders
            .retain(|uid, _| snapshot.by_uid(uid).is_some());
        self.paused_namespaces.retain(|_, until| *until > now);
        let namespace = entry.meta.namespace.clone();
        let earlier = self.offenders.remove(entry.meta.uid.as_str());
        // Pause the namespace if another of its objects has caused a panic too.
        if !namespace.is_empty()
            && self
                .offenders
                .values()
                .any(|other| other.namespace == namespace)
        {
            self.paused_namespaces
                .insert(namespace.clone(), now + NAMESPACE_PAUSE);
        }
        let was_bound = is_bound(entry);
        // If a bound pod is hidden, the scheduler considers its resources free. Such a pod is
        // therefore quarantined only after a second panic.
        let is_spared = was_bound && earlier.is_none();
        let mut backoff = earlier.map_or(BACKOFF, |earlier| earlier.backoff);
        let until = if is_spared {
            now
        } else {
            now + backoff.next_delay()
        };
        let offender = Offender {
            namespace,
            was_bound,
            backoff,
            until,
            warning: Some(warning),
        };
        self.offenders.insert(entry.meta.uid.to_string(), offender);
    }

    /// If the scheduler must ignore this change for now, keeps the object until [`Self::release`], and
    /// returns true.
    pub fn hold_back(&mut self, entry: &Arc<Entry>, deleted: bool, now: Instant) -> bool {
        if self.offenders.is_empty() {
            return false;
        }
        let offender = self.offenders.get(entry.meta.uid.as_str());
        // A back-off no longer applies if the pod has been bound since the panic.
        let own_backoff = offender
            .filter(|offender| offender.was_bound == is_bound(entry))
            .map(|offender| offender.until);
        // The pause of a namespace does not apply to its bound pods.
        let namespace_pause = self
            .paused_namespaces
            .get(&entry.meta.namespace)
            .copied()
            .filter(|_| !is_bound(entry));
        // The later of the two times applies. A deletion is never held back.
        let later = own_backoff.max(namespace_pause);
        let Some(until) = later.filter(|until| *until > now && !deleted) else {
            self.held.remove(&entry.key);
            if let Some(offender) = self.offenders.get_mut(entry.meta.uid.as_str()) {
                offender.warning = None;
            }
            return false;
        };
        self.held.insert(entry.key.clone(), entry.clone());
        self.next_due = Some(self.next_due.map_or(until, |due| due.min(until)));
        true
    }

    /// The time at which the first held object's back-off expires.
    pub fn next_due(&self) -> Option<Instant> {
        self.next_due
    }

    /// Returns all held objects, to be processed again. Those whose back-off has not expired are then
    /// held back again.
    pub fn release(&mut self) -> Vec<Arc<Entry>> {
        self.next_due = None;
        std::mem::take(&mut self.held).into_values().collect()
    }
}

/// Panics if the object's name starts with `panic-in-STAGE`, which lets a test choose the stage.
#[cfg(test)]
pub fn inject_panic(stage: &str, object: &caravel_api::ObjectName) {
    assert!(
        !object.name.starts_with(&format!("panic-in-{stage}")),
        "injected"
    );
}
