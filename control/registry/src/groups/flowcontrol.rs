//! FlowSchemas and PriorityLevelConfigurations. Follows `pkg/apis/flowcontrol/validation`.

use k8s_openapi::api::flowcontrol::v1::{FlowSchema, PriorityLevelConfiguration};

use crate::resource::{Resource, Typed};

pub mod defaults;
mod level;
mod schema;

/// The strategies of this module's kinds.
pub(crate) const RESOURCES: &[&dyn Resource] = &[
    &Typed::<FlowSchema>::NEW,
    &Typed::<PriorityLevelConfiguration>::NEW,
];
