//! Kinds that are made at run time: their definitions, and the objects of each.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;

use crate::resource::{Resource, Typed};

pub mod blocking;
pub mod custom;
pub mod definition;

/// The kinds that have rules here.
pub(crate) const RESOURCES: &[&dyn Resource] = &[&Typed::<CustomResourceDefinition>::NEW];
