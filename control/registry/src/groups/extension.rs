//! CRDs (`definition`) and the custom resources that they define (`custom`).

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;

use crate::resource::{Resource, Typed};

pub mod blocking;
pub mod custom;
pub mod definition;

/// The strategies of this module's kinds.
pub(crate) const RESOURCES: &[&dyn Resource] = &[&Typed::<CustomResourceDefinition>::NEW];
