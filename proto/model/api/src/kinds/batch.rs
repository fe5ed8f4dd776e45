//! The kinds of the `batch` group: Jobs and CronJobs.

use super::line::*;
use super::*;

kinds! {
    batch v1 "batch" in "batch" {
        kind CronJob "cronjobs" "cronjob" Namespaced ["cj"] ["all"] ALL stored("batch", "cronjobs") { own "status" GPU }
        kind Job "jobs" "job" Namespaced [] ["all"] ALL stored("batch", "jobs") { own "status" GPU }
    }
}
