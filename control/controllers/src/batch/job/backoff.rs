//! Computes how long a Job waits before it replaces failed pods: 10 s, 20 s, 40 s, ... up to 10 minutes.
//!
//! Follows `pkg/controller/job/backoff_utils.go`, but reads past failures from the remaining pods and not from memory,
//! so a new leader waits equally long.

use std::time::Duration;

use caravel_api::time;
use caravel_host::Backoff;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use super::member;
use super::work::Work;
use crate::workload::pods;

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(600));

/// When the next pod may start after `failures` in a row, the last of them at `last`.
fn until(failures: i32, last: Timestamp) -> Timestamp {
    let delay = BACKOFF.delay(u32::try_from(failures).unwrap_or(0));
    time::after(last, delay.as_secs().cast_signed())
}

/// When the Job may create pods again, given the failures since its last success.
pub fn of_job(work: &Work<'_>) -> Option<Timestamp> {
    let ends = |ended: &dyn Fn(&Pod) -> bool| -> Vec<Timestamp> {
        let pods = work.pods.iter().filter(|pod| ended(pod));
        pods.filter_map(|pod| member::ended_at(pod)).collect()
    };
    let success = ends(&|pod| pods::phase(pod) == "Succeeded")
        .into_iter()
        .max();
    let mut failures = ends(&|pod| work.has_failed(pod) && !member::is_dismissed(pod));
    failures.retain(|at| success.is_none_or(|success| *at > success));
    let last = failures.iter().max()?;
    Some(until(
        i32::try_from(failures.len()).unwrap_or(i32::MAX),
        *last,
    ))
}

/// When this failed pod's index may get a new pod.
pub fn of_index(failed: &Pod) -> Option<Timestamp> {
    let (_, before) = member::failures(failed);
    member::ended_at(failed).map(|at| until(before.saturating_add(1), at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_ten_minutes() {
        let zero = Timestamp::UNIX_EPOCH;
        let delays =
            [1, 2, 3, 6, 7, 100, i32::MAX].map(|failures| until(failures, zero).as_second());
        assert_eq!(delays, [10, 20, 40, 320, 600, 600, 600]);
    }
}
