//! Kinds of the group `coordination.k8s.io`.

use k8s_openapi::api::coordination::v1::Lease;

use crate::resource::{Resource, Typed};

pub mod lease;

/// The strategies of this module's kinds.
pub(crate) const RESOURCES: &[&dyn Resource] = &[&Typed::<Lease>::NEW];
