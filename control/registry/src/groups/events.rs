//! The group `events.k8s.io`, whose Events are stored as those of the core group.

use k8s_openapi::api::events::v1::Event;

use crate::resource::{Resource, Typed};

pub mod event;

/// The strategies of this module's kinds.
pub(crate) const RESOURCES: &[&dyn Resource] = &[&Typed::<Event>::NEW];
