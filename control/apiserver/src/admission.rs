//! Admission: what is changed and checked on every write after authorization. The order of its plugins is in `lists`.
//!
//! A plugin never writes anything itself. Upstream: the default admission plugins of kube-apiserver.

pub(crate) mod allocate;
mod certificates;
mod definition;
mod devices;
mod disruption_budget;
pub(crate) mod dynamic;
mod external_ips;
mod growth;
mod ingress;
mod ingress_claims;
mod legacy_token;
mod limit_range;
pub(crate) mod lists;
pub(crate) mod metrics;
mod mountable_secrets;
mod namespace;
mod node;
mod pod;
mod pod_preset;
mod pod_ranges;
mod pod_security;
mod policy_params;
mod priority;
mod quota;
mod rbac_escalation;
mod resize;
mod runtime_class;
mod service_account;
pub(crate) mod service_range;
pub(crate) mod settings;
mod standards;
mod storage;
mod wireguard_keys;

use crate::authorization::views::View;
use crate::replacement;
use crate::request::context::Annotations;
use crate::request::target::Target;
use crate::resource_quota::ledger::Charge;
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
    /// The server's own networks for cluster IPs.
    pub services: caravel_net::Cidrs,
    pub node_ports: RangeInclusive<u16>,
    pub metrics: metrics::Metrics,
}

/// What kind of write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Create,
    Update,
    Delete,
}

/// One write on its way through the list.
pub(crate) struct Admission<'a> {
    pub inputs: &'a PluginInputs,
    pub user: &'a UserInfo,
    pub snapshot: Snapshot,
    pub annotations: Option<&'a Annotations>,
    pub target: &'a Target,
    pub operation: Operation,
    /// What the transaction must carry besides the object.
    pub changes: Vec<Change>,
    /// What the commit adds to the usage of quotas.
    pub charges: Vec<Charge>,
    /// A plugin sets it when it gives a new pod something that may lack its defaults.
    pub needs_defaults: bool,
    pub warnings: Vec<String>,
}

/// The object as it is to be, and as it is. A deletion lacks the first, a creation the second.
type New<'a> = Option<&'a mut dyn Object>;
type Old<'a> = Option<&'a dyn Object>;

impl Admission<'_> {
    /// The snapshot as rights and identities.
    pub(crate) fn view(&self) -> View<'_> {
        View(&self.snapshot)
    }

    /// All objects of a kind in the namespace that is written to, or in the cluster.
    fn all<K: Kind>(&self) -> Result<Vec<Arc<K>>, ApiError> {
        self.snapshot
            .all(Some(&self.target.namespace))
            .collect::<Result<_, _>>()
            .map_err(ApiError::internal)
    }

    /// The decodable objects of a cluster-scoped kind. For defaults only: what sets a limit must fail closed, with [`Self::all`].
    fn decodable<K: Kind>(&self) -> Vec<Arc<K>> {
        self.snapshot.all(None).filter_map(Result::ok).collect()
    }

    /// Replaces another object in the same transaction, provided that it is still as the snapshot has it.
    fn update_with<K: Kind + Object>(&mut self, other: &K) -> Result<(), ApiError> {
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

    /// `pods "x" is forbidden: why`.
    pub(crate) fn forbidden(&self, why: impl std::fmt::Display) -> ApiError {
        let Target {
            resource_type,
            name,
            ..
        } = self.target;
        ApiError::forbidden_because(&resource_type.group, &resource_type.plural, name, why)
    }
}
