//! Admission control: the plugins that mutate and validate every write after authorization. The
//! module `lists` gives the order of the built-in plugins, and the module `dynamic` runs webhooks
//! and policies.
//!
//! A plugin never commits anything. It reads a snapshot of the store, and adds its other writes and
//! its preconditions to the transaction that stores the object. For example:
//!
//! ```text
//! create Pod default/web
//!   Put    the Pod                                     (the request)
//!   Check  Namespace default is at the revision read   (NamespaceLifecycle)
//! ```
//!
//! If the namespace changes before the commit, the transaction fails and the write is retried.
//! Upstream: the default admission plugins of kube-apiserver.

mod definition;
mod devices;
pub(crate) mod dynamic;
mod identity;
pub(crate) mod lists;
pub(crate) mod metrics;
mod namespace;
pub(crate) mod network;
mod nodes;
pub(crate) mod pods;
mod quota;
pub(crate) mod settings;
mod storage;

use crate::authorization::views::View;
use crate::quota::resource_quota::ledger::Charge;
use crate::replacement;
use crate::request::context::Annotations;
use crate::request::target::Target;
use caravel_api::{ApiError, Kind, ObjectMetaExt};
use caravel_auth::UserInfo;
use caravel_registry::Object;
use caravel_store::{Change, Snapshot, Store};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// The inputs of the built-in plugins.
pub(crate) struct PluginInputs {
    pub store: Store,
    pub settings: settings::AdmissionSettings,
    /// The Service CIDRs that this server was configured with.
    pub services: caravel_net::Cidrs,
    pub node_ports: RangeInclusive<u16>,
    pub metrics: metrics::Metrics,
}

/// The operation that is being admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Create,
    Update,
    Delete,
}

/// One write as the plugins see it, and the results that they collect. Upstream:
/// `admission.Attributes`.
pub(crate) struct Admission<'a> {
    pub inputs: &'a PluginInputs,
    pub user: &'a UserInfo,
    pub snapshot: Snapshot,
    /// Collects the request's audit annotations.
    pub annotations: Option<&'a Annotations>,
    pub target: &'a Target,
    pub operation: Operation,
    /// Further writes and preconditions, which are committed in the same transaction as the object.
    pub changes: Vec<Change>,
    /// The ResourceQuota usage that the commit adds.
    pub charges: Vec<Charge>,
    /// Set by a plugin that adds fields to a new pod, so that defaulting runs again.
    pub needs_defaults: bool,
    pub warnings: Vec<String>,
}

/// The new object, which is `None` in a deletion.
type New<'a> = Option<&'a mut dyn Object>;
/// The stored object, which is `None` in a creation.
type Old<'a> = Option<&'a dyn Object>;

impl Admission<'_> {
    /// The snapshot as the authorizers read it.
    pub(crate) fn view(&self) -> View<'_> {
        View(&self.snapshot)
    }

    /// All objects of a kind in the request's namespace, or in the cluster if the kind is
    /// cluster-scoped.
    fn all<K: Kind>(&self) -> Result<Vec<Arc<K>>, ApiError> {
        self.snapshot
            .all(Some(&self.target.namespace))
            .collect::<Result<_, _>>()
            .map_err(ApiError::internal)
    }

    /// The objects of a cluster-scoped kind, without those that fail to decode. Use this method
    /// only to look up defaults: a plugin that enforces a limit must fail closed, with
    /// [`Self::all`].
    fn all_decodable<K: Kind>(&self) -> Vec<Arc<K>> {
        self.snapshot.all(None).filter_map(Result::ok).collect()
    }

    /// Writes another object in the same transaction, provided that this object has not changed
    /// since the snapshot.
    fn add_to_transaction<K: Kind + Object>(&mut self, other: &K) -> Result<(), ApiError> {
        let key = K::resource_type().key(&self.target.namespace, other.meta().name());
        self.changes
            .push(replacement::replacement(&self.snapshot, key, other)?);
        Ok(())
    }

    /// The object, if it is a `K` that is being created.
    fn created<'o, K: 'static>(&self, object: &'o mut New<'_>) -> Option<&'o mut K> {
        object
            .as_deref_mut()
            .filter(|_| self.operation == Operation::Create)?
            .typed_mut()
    }

    /// Whether this is a write of `group/resource` itself, not of a subresource.
    pub(crate) fn is(&self, group: &str, resource: &str) -> bool {
        self.target.resource_type.group == group
            && self.target.resource_type.plural == resource
            && self.target.subresource.is_empty()
    }

    /// A 403 error for this request, such as `pods "x" is forbidden: why`.
    pub(crate) fn forbidden(&self, why: impl std::fmt::Display) -> ApiError {
        let Target {
            resource_type,
            name,
            ..
        } = self.target;
        ApiError::forbidden_because(&resource_type.group, &resource_type.plural, name, why)
    }
}
