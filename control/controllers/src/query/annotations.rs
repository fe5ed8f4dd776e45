//! The annotations that controllers read from their dependents, which [outlines](super::outline) therefore keep.

/// When a Job was due, on the Job.
pub const DUE: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";

/// Annotation and label.
pub const INDEX: &str = "batch.kubernetes.io/job-completion-index";
pub const FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
pub const IGNORED_FAILURES: &str = "batch.kubernetes.io/job-index-ignored-failure-count";
/// On a pod that its Job stopped because it was not needed.
pub const DISMISSED: &str = "caravel.io/job-dismissed";

pub const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

pub const REVISION: &str = "deployment.kubernetes.io/revision";
pub const DESIRED: &str = "deployment.kubernetes.io/desired-replicas";
pub const MAX: &str = "deployment.kubernetes.io/max-replicas";
