//! The annotations that controllers read from their dependents. Controllers read dependents as
//! [outlines](super::outline), which are copies without large fields, and keep only these
//! annotations.

/// On a CronJob's Job, the time for which it was scheduled.
pub const SCHEDULED_TIMESTAMP: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";

/// On a pod of an indexed Job, its completion index. It is both an annotation and a label.
pub const INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// On a pod of an indexed Job, the earlier failures of its index that count towards
/// `backoffLimitPerIndex`.
pub const FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
/// On a pod of an indexed Job, the earlier failures of its index that the `podFailurePolicy`
/// ignored.
pub const IGNORED_FAILURES: &str = "batch.kubernetes.io/job-index-ignored-failure-count";
/// Marks a pod that its Job deleted because it was not needed, and that therefore does not count as
/// a failure.
pub const DISMISSED: &str = "caravel.io/job-dismissed";

pub const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// On a Deployment's ReplicaSet, its revision number.
pub const REVISION: &str = "deployment.kubernetes.io/revision";
/// On a ReplicaSet, the Deployment's `spec.replicas` when the ReplicaSet was last scaled.
pub const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";
/// On a ReplicaSet, the value of [`DESIRED_REPLICAS`] plus the Deployment's `maxSurge`.
pub const MAX_REPLICAS: &str = "deployment.kubernetes.io/max-replicas";
