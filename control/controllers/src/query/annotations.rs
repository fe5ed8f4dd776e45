//! The annotations that controllers read from their dependents, which [outlines](super::outline) therefore keep.

/// On a CronJob's Job, the time for which it was scheduled.
pub const DUE: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";

/// On a pod of an indexed Job, its completion index. It is both an annotation and a label.
pub const INDEX: &str = "batch.kubernetes.io/job-completion-index";
pub const FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
pub const IGNORED_FAILURES: &str = "batch.kubernetes.io/job-index-ignored-failure-count";
/// On a pod that its Job deleted because it was not needed, and that therefore does not count as a failure.
pub const DISMISSED: &str = "caravel.io/job-dismissed";

pub const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

pub const REVISION: &str = "deployment.kubernetes.io/revision";
pub const DESIRED: &str = "deployment.kubernetes.io/desired-replicas";
pub const MAX: &str = "deployment.kubernetes.io/max-replicas";
