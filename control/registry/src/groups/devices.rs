//! Kinds of the group `resource.k8s.io` (dynamic resource allocation). Follows `pkg/apis/resource/validation`.

use k8s_openapi::api::resource::v1::{
    DeviceClass, DeviceTaintRule, ResourceClaim, ResourceClaimTemplate, ResourceSlice,
};

use crate::resource::{Resource, Typed};

mod allocation;
mod capacity;
mod claim;
mod class;
mod fields;
mod slice;
mod taint;

/// The strategies of this module's kinds.
pub(crate) const RESOURCES: &[&dyn Resource] = &[
    &Typed::<DeviceClass>::NEW,
    &Typed::<DeviceTaintRule>::NEW,
    &Typed::<ResourceClaim>::NEW,
    &Typed::<ResourceClaimTemplate>::NEW,
    &Typed::<ResourceSlice>::NEW,
];
