//! The kinds of the `batch` group: Jobs and CronJobs.
//!
//! Each block of `kinds!` is one API version. It starts with the module in `k8s_openapi::api`, the
//! version and the API group. The name after `in` is not used. A `kind` gives its plural, singular,
//! scope, short names, categories, verbs, the group and plural in its store keys, and its
//! subresources. An `own` subresource has the object itself as its body.

use super::line::*;
use super::*;

kinds! {
    batch v1 "batch" in "batch" {
        kind CronJob "cronjobs" "cronjob" Namespaced ["cj"] ["all"] ALL stored("batch", "cronjobs") { own "status" GET_PATCH_UPDATE }
        kind Job "jobs" "job" Namespaced [] ["all"] ALL stored("batch", "jobs") { own "status" GET_PATCH_UPDATE }
    }
}
