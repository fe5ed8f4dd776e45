//! Jobs and CronJobs, and the validation of a Job's spec, status and policies.

use k8s_openapi::api::batch::v1::{CronJob, Job};

use crate::resource::{Resource, Typed};

pub mod cron_job;
pub mod indexes;
pub mod job;
pub mod job_spec;
pub mod job_status;
pub mod policies;

/// The strategies of this module's kinds.
pub(crate) const RESOURCES: &[&dyn Resource] = &[&Typed::<CronJob>::NEW, &Typed::<Job>::NEW];
