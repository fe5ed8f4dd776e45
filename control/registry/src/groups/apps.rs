//! Kinds of the group `apps`, one file each.

use k8s_openapi::api::apps::v1::{
    ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet,
};

use crate::resource::{Resource, Typed};

pub mod amount;
pub mod controller_revision;
pub mod daemon_set;
pub mod deployment;
pub mod replica_set;
pub mod stateful_set;
pub mod template;

/// The strategies of this module's kinds.
pub(crate) const RESOURCES: &[&dyn Resource] = &[
    &Typed::<ControllerRevision>::NEW,
    &Typed::<DaemonSet>::NEW,
    &Typed::<Deployment>::NEW,
    &Typed::<ReplicaSet>::NEW,
    &Typed::<StatefulSet>::NEW,
];
