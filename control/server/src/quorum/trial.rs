//! Tests a new binary during an upgrade by making its server the leader, so that its controllers
//! and scheduler have run before the old binary is replaced (ADR 76).
//!
//! During an upgrade, a server is *on trial* while it runs the new binary and can still go back to
//! the old one. It passes once it has been the leader for a few seconds, and both its controllers
//! and its scheduler have run without a failure.

use caravel_controllers::engine::progress::Progress;
use caravel_peers::membership::Membership;
use caravel_supervisor::{Status, Statuses};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long the server must be the leader without an interruption.
const MIN_LEADERSHIP: Duration = Duration::from_secs(5);
/// The interval between requests for the leadership, since each transfer may pause the cluster's
/// writes.
const RETRY: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(100);

/// The name and progress of the components that only the leader runs: the controllers and the scheduler.
pub(crate) type Components = [(&'static str, Arc<Progress>); 2];

const REMEDY: &str = "see the server's log. If the old binary has the same fault, upgrade by hand";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TrialError {
    #[error("{0} panicked on trial: {REMEDY}")]
    Panicked(&'static str),
    #[error("the component {0} failed on trial: {REMEDY}")]
    Failed(String),
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    RequestLeadership,
    Wait,
    Pass,
    Fail(TrialError),
}

/// Decides the next step. `leader_for` is how long this server has been the leader, and
/// `statuses` describes all of its supervised loops.
fn next(leader_for: Option<Duration>, components: &Components, statuses: &[Status]) -> Step {
    if let Some((name, _)) = components
        .iter()
        .find(|(_, progress)| progress.has_panicked())
    {
        return Step::Fail(TrialError::Panicked(name));
    }
    if let Some(status) = statuses
        .iter()
        .find(|status| status.panics > 0 || status.crash_looping)
    {
        return Step::Fail(TrialError::Failed(status.name.clone()));
    }
    let have_run = components.iter().all(|(_, progress)| progress.has_run());
    match leader_for {
        None => Step::RequestLeadership,
        Some(leader_for) if leader_for >= MIN_LEADERSHIP && have_run => Step::Pass,
        Some(_) => Step::Wait,
    }
}

/// Returns only if the trial has failed, with the reason.
pub(crate) async fn run(
    membership: Membership,
    components: Components,
    statuses: Statuses,
) -> Result<(), TrialError> {
    let store = membership.store();
    let mut leadership = store.leadership();
    let mut last_change = Instant::now();
    let mut next_request = last_change;
    let mut has_passed = false;
    loop {
        if leadership.has_changed().unwrap_or(true) {
            last_change = Instant::now();
        }
        let leader_for = leadership
            .borrow_and_update()
            .map(|_| last_change.elapsed());
        match next(leader_for, &components, &statuses.list()) {
            Step::Fail(error) => return Err(error),
            Step::Pass if !has_passed => {
                tracing::info!("the new binary has passed its trial as the leader");
                // Tell the upgrade that this server has passed.
                caravel_upgrade::readiness::record_leadership();
                has_passed = true;
            }
            Step::RequestLeadership if !has_passed && Instant::now() >= next_request => {
                // `lead` transfers the leadership to the given member, here this server.
                if let Err(error) = membership.lead(Some(store.identity().node)).await {
                    tracing::warn!(%error, "this server must become the leader to pass its trial");
                }
                next_request = Instant::now() + RETRY;
            }
            _ => {}
        }
        sleep(POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trial_passes_only_as_a_working_leader() {
        let components: Components = ["a", "b"].map(|name| (name, Arc::default()));
        for (_, progress) in &components {
            assert_eq!(next(Some(MIN_LEADERSHIP), &components, &[]), Step::Wait);
            progress.record_run();
        }
        assert_eq!(next(None, &components, &[]), Step::RequestLeadership);
        assert_eq!(next(Some(MIN_LEADERSHIP / 2), &components, &[]), Step::Wait);
        assert_eq!(next(Some(MIN_LEADERSHIP), &components, &[]), Step::Pass);
        let failed = || Step::Fail(TrialError::Failed("c".to_owned()));
        for (panics, crash_looping, expected) in [
            (0, false, Step::Pass),
            (1, false, failed()),
            (0, true, failed()),
        ] {
            let status = Status {
                name: "c".to_owned(),
                restarts: 3,
                panics,
                crash_looping,
                ..Status::default()
            };
            assert_eq!(next(Some(MIN_LEADERSHIP), &components, &[status]), expected);
        }
        components[1].1.record_panic();
        assert_eq!(
            next(Some(MIN_LEADERSHIP), &components, &[]),
            Step::Fail(TrialError::Panicked("b"))
        );
    }
}
