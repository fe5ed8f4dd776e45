//! Computes how long a Job waits before it replaces failed pods: 10 s, 20 s, 40 s, ... up to 10 minutes.
//!
//! Follows `pkg/controller/job/backoff_utils.go`. Upstream remembers past failures in memory. This
//! module reads them from the pods that still exist, so a new leader computes the same delay.

use std::time::Duration;

use caravel_api::time;
use caravel_host::Backoff;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use super::member;
use super::work::JobWithPods;
use crate::workload::pods;

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(600));

/// Returns when the next pod may start. `failures` is the number of consecutive failures, and
/// `last` is the time of the latest one.
fn retry_time(failures: i32, last: Timestamp) -> Timestamp {
    let delay = BACKOFF.delay(u32::try_from(failures).unwrap_or(0));
    time::after(last, delay.as_secs().cast_signed())
}

/// When the Job may create pods again, given the failures since its last success. Pods that the Job
/// itself deleted because it did not need them ("dismissed" pods) are not failures.
pub fn of_job(state: &JobWithPods<'_>) -> Option<Timestamp> {
    let termination_times = |matches: &dyn Fn(&Pod) -> bool| -> Vec<Timestamp> {
        let pods = state.pods.iter().filter(|pod| matches(pod));
        pods.filter_map(|pod| member::ended_at(pod)).collect()
    };
    let last_success = termination_times(&|pod| pods::phase(pod) == "Succeeded")
        .into_iter()
        .max();
    let mut failures =
        termination_times(&|pod| state.has_failed(pod) && !member::is_dismissed(pod));
    failures.retain(|at| last_success.is_none_or(|last_success| *at > last_success));
    let last = failures.iter().max()?;
    Some(retry_time(
        i32::try_from(failures.len()).unwrap_or(i32::MAX),
        *last,
    ))
}

/// Returns when an Indexed Job may create a new pod for the completion index of the pod `failed`.
pub fn of_index(failed: &Pod) -> Option<Timestamp> {
    // This count includes the failures that the `podFailurePolicy` ignores.
    let (_, earlier_failures) = member::failures(failed);
    member::ended_at(failed).map(|at| retry_time(earlier_failures.saturating_add(1), at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_ten_minutes() {
        let zero = Timestamp::UNIX_EPOCH;
        let delays =
            [1, 2, 3, 6, 7, 100, i32::MAX].map(|failures| retry_time(failures, zero).as_second());
        assert_eq!(delays, [10, 20, 40, 320, 600, 600, 600]);
    }
}
