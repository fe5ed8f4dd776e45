//! Policy kinds from several API groups: quotas, limit ranges, disruption budgets, presets, and
//! priority and runtime classes.

use caravel_api::pod_preset::PodPreset;
use k8s_openapi::api::core::v1::{LimitRange, ResourceQuota};
use k8s_openapi::api::node::v1::RuntimeClass;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::scheduling::v1::PriorityClass;

use crate::resource::{Resource, Typed};

mod disruption_budget;
pub mod extended_usage;
mod limit_range;
mod pod_preset;
pub mod priority_class;
pub(crate) mod resource_quota;
mod runtime_class;
pub mod usage;

/// The strategies of this module's kinds.
pub(crate) const RESOURCES: &[&dyn Resource] = &[
    &Typed::<LimitRange>::NEW,
    &Typed::<PodDisruptionBudget>::NEW,
    &Typed::<PodPreset>::NEW,
    &Typed::<PriorityClass>::NEW,
    &Typed::<ResourceQuota>::NEW,
    &Typed::<RuntimeClass>::NEW,
];
