//! Kinds of the group `autoscaling`, one file each.

use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;

use crate::resource::{Resource, Typed};

pub mod horizontal_pod_autoscaler;
pub mod metric;

/// The strategies of this module's kinds.
pub(crate) const RESOURCES: &[&dyn Resource] = &[&Typed::<HorizontalPodAutoscaler>::NEW];
