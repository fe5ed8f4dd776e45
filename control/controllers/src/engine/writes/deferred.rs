//! Constructors for deferred actions: writes whose object is built only just before it is sent. An
//! [`Action`] is one API write of a controller, and its [`Batching`] says which other writes may be
//! sent concurrently with it.
//!
//! A reconcile returns a plan, which is a list of writes. With a large pod template, the pods for
//! all replicas can take gigabytes. So a plan holds a small closure for each object, and not the
//! object itself. The engine sends the writes in batches, and builds the objects of one batch at a
//! time. Every controller that writes many objects in one plan uses these constructors.

use std::sync::Arc;

use caravel_api::Kind;
use caravel_store::Entry;
use k8s_openapi::api::core::v1::{Pod, PodStatus};

use crate::engine::writes::action::{Action, Batching, Deferred};
use crate::engine::writes::payload::is_slow_to_encode;

/// The maximum number of objects that one plan creates, adopts or releases. Upstream's
/// `BurstReplicas`.
pub const BURST: usize = 500;

/// Updates of pods are sent concurrently, and those of other kinds one at a time.
fn update_batching<K: Kind>() -> Batching {
    if *K::resource_type() == *Pod::resource_type() {
        Batching::PodUpdate
    } else {
        Batching::Alone
    }
}

impl Action {
    /// A deferred create. `build` should share its template with the plan's other creates, through
    /// an `Arc`.
    pub fn create_later(build: impl Fn() -> Action + Send + Sync + 'static) -> Self {
        Self::deferred(Batching::Create, build)
    }

    /// A deferred update of `object`, with `change` applied to a copy.
    pub fn update_later<K: Kind>(
        object: Arc<K>,
        change: impl Fn(&mut K) + Send + Sync + 'static,
    ) -> Self {
        Self::deferred(update_batching::<K>(), move || {
            let mut object = (*object).clone();
            change(&mut object);
            Action::update(&object)
        })
    }

    /// As [`Action::update_later`], but the plan holds only the stored bytes of the object, and
    /// decodes them when the update is built.
    pub fn update_stored<K: Kind>(
        entry: Arc<Entry>,
        change: impl Fn(&mut K) + Send + Sync + 'static,
    ) -> Self {
        Self::write_stored(entry, update_batching::<K>(), change, Action::update)
    }

    /// A deferred update of a pod's status. The plan holds only the stored bytes of the pod.
    pub fn update_stored_status(pod: Arc<Entry>, status: Option<PodStatus>) -> Self {
        let change = move |pod: &mut Pod| pod.status.clone_from(&status);
        Self::write_stored(pod, Batching::Alone, change, Action::update_status)
    }

    fn write_stored<K: Kind>(
        entry: Arc<Entry>,
        batching: Batching,
        change: impl Fn(&mut K) + Send + Sync + 'static,
        write: fn(&K) -> Action,
    ) -> Self {
        let is_large = entry.is_large();
        let is_slow = is_slow_to_encode(&entry);
        let build = move || {
            let stored = entry.decode::<K>().expect("the plan has decoded it before");
            let mut object = Arc::unwrap_or_clone(stored);
            change(&mut object);
            write(&object)
        };
        Self::deferred(batching, build)
            .large_if(is_large)
            .offloaded_if(is_slow)
    }

    /// Marks a deferred action whose object is so [large](Entry::is_large) that it needs a permit.
    #[must_use]
    pub(crate) fn large_if(mut self, is_large: bool) -> Self {
        if let Action::Deferred(deferred) = &mut self {
            deferred.is_large = is_large;
        }
        self
    }

    pub(crate) fn is_large(&self) -> bool {
        match self {
            Action::Deferred(deferred) => deferred.is_large,
            Action::Isolated(group) => group.iter().any(Action::is_large),
            _ => false,
        }
    }

    /// Moves a deferred action that is [slow to encode](is_slow_to_encode) off the async workers.
    #[must_use]
    pub(crate) fn offloaded_if(mut self, is_slow: bool) -> Self {
        if let Action::Deferred(deferred) = &mut self {
            deferred.is_offloaded = is_slow;
        }
        self
    }

    pub(crate) fn is_offloaded(&self) -> bool {
        match self {
            Action::Deferred(deferred) => deferred.is_offloaded,
            Action::Isolated(group) => group.iter().any(Action::is_offloaded),
            _ => false,
        }
    }

    pub(crate) fn deferred(
        batching: Batching,
        build: impl Fn() -> Action + Send + Sync + 'static,
    ) -> Self {
        let build = Arc::new(build);
        Action::Deferred(Deferred {
            batching,
            is_large: false,
            is_offloaded: false,
            build,
        })
    }

    /// Builds a deferred action. Any other action is returned unchanged.
    #[must_use]
    pub fn built(self) -> Self {
        match self {
            Action::Deferred(deferred) => deferred.build(),
            other => other,
        }
    }

    pub(crate) fn batching(&self) -> Batching {
        match self {
            Action::Deferred(deferred) => deferred.batching,
            Action::Create { .. } => Batching::Create,
            Action::Delete { .. } => Batching::Delete,
            Action::Update { resource_type, .. } if **resource_type == *Pod::resource_type() => {
                Batching::PodUpdate
            }
            _ => Batching::Alone,
        }
    }
}
