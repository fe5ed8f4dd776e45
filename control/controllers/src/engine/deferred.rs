//! Writes whose object is built only when its batch is executed.
//!
//! A template times its replicas can be gigabytes. A plan therefore holds one small closure per
//! object, and execution builds one batch at a time. Every controller that writes many objects in
//! one plan uses these constructors.

use std::sync::Arc;

use caravel_api::Kind;
use k8s_openapi::api::core::v1::Pod;

use crate::engine::action::{Action, Batching, Deferred};

/// The most objects that one plan creates, adopts or releases. Upstream's `BurstReplicas`.
pub const BURST: usize = 500;

impl Action {
    /// A create. `build` should share its template with the plan's other creates, through an `Arc`.
    pub fn create_later(build: impl Fn() -> Action + Send + Sync + 'static) -> Self {
        Self::deferred(Batching::Create, build)
    }

    /// An update of `object`, with `change` applied to a copy.
    pub fn update_later<K: Kind>(
        object: Arc<K>,
        change: impl Fn(&mut K) + Send + Sync + 'static,
    ) -> Self {
        let batching = if *K::resource_type() == *Pod::resource_type() {
            Batching::PodUpdate
        } else {
            Batching::Alone
        };
        Self::deferred(batching, move || {
            let mut object = (*object).clone();
            change(&mut object);
            Action::update(&object)
        })
    }

    pub(crate) fn deferred(
        batching: Batching,
        build: impl Fn() -> Action + Send + Sync + 'static,
    ) -> Self {
        let build = Arc::new(build);
        Action::Deferred(Deferred { batching, build })
    }

    /// The action with its object in it.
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
