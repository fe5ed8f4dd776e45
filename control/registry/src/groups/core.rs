//! Kinds of the core group, one file each.

use k8s_openapi::api::core::v1::{
    ConfigMap, Endpoints, Event, Namespace, Node, Pod, PodTemplate, ReplicationController, Secret,
    Service, ServiceAccount,
};

use crate::resource::{Resource, Typed};

pub mod config_map;
pub mod endpoints;
pub mod event;
pub mod namespace;
pub mod node;
pub mod pod;
pub mod pod_template;
pub mod replication_controller;
pub mod secret;
pub mod service;
pub mod service_account;

/// The strategies of this module's kinds.
pub(crate) const RESOURCES: &[&dyn Resource] = &[
    &Typed::<ConfigMap>::NEW,
    &Typed::<Endpoints>::NEW,
    &Typed::<Event>::NEW,
    &Typed::<Namespace>::NEW,
    &Typed::<Node>::NEW,
    &Typed::<Pod>::NEW,
    &Typed::<PodTemplate>::NEW,
    &Typed::<ReplicationController>::NEW,
    &Typed::<Secret>::NEW,
    &Typed::<Service>::NEW,
    &Typed::<ServiceAccount>::NEW,
];
