//! Kinds of the group `discovery.k8s.io`.

use k8s_openapi::api::discovery::v1::EndpointSlice;

use crate::resource::{Resource, Typed};

pub mod endpoint_slice;

/// The strategies of this module's kinds.
pub(crate) const RESOURCES: &[&dyn Resource] = &[&Typed::<EndpointSlice>::NEW];
