//! Runs a daemon's *components* (its named loops) as tasks, and restarts them with back-off.
//!
//! Two kinds of component are not restarted. If an *essential* one exits, the daemon stops. If a
//! *finite* one returns without an error, it stays finished.

use std::sync::Arc;
use std::time::Duration;

use caravel_host::Backoff;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::component::{Component, Lifecycle};
use crate::failure::Failure;
use crate::monitor::Monitor;
use crate::status::State;
use crate::statuses::Statuses;

/// How long the components marked `is_graceful` may run after a shutdown. Others stop at once.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);
pub(crate) const RESTART_BACKOFF: Backoff =
    Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// An essential component has ended.
#[derive(Debug, thiserror::Error)]
#[error("the component {name} stopped")]
pub struct Stopped {
    pub name: &'static str,
    #[source]
    pub failure: Failure,
}

/// Runs the components until `stop`.
///
/// # Errors
/// An essential component has ended. The supervisor has then cancelled `stop` itself.
pub async fn supervise(
    components: Vec<Component>,
    statuses: &Statuses,
    stop: CancellationToken,
) -> Result<(), Stopped> {
    let mut tasks = JoinSet::new();
    let mut registrations = Vec::new();
    // `monitor` records a component's status, and `lifecycle` says how to start and stop it.
    for Component { monitor, lifecycle } in components {
        let monitor = Arc::new(monitor);
        registrations.push(statuses.register(monitor.clone()));
        tasks.spawn(run(monitor, lifecycle, stop.clone()));
    }
    // Wait for the shutdown, or for a failure that must stop the daemon. Then stop all components.
    let stopped = stop.run_until_cancelled(first_failure(&mut tasks)).await;
    stop.cancel();
    let all = async { while tasks.join_next().await.is_some() {} };
    if timeout(SHUTDOWN_GRACE, all).await.is_err() {
        tracing::warn!("some components did not stop in time and were aborted");
        // A task in blocking work cannot be aborted. Wait for it, so that it does not overlap a
        // restart of the daemon within this process.
        _ = timeout(SHUTDOWN_GRACE, tasks.shutdown()).await;
    }
    match stopped {
        Some(stopped) => Err(stopped),
        None => Ok(()),
    }
}

/// Waits until a component's task reports that the daemon must stop.
async fn first_failure(tasks: &mut JoinSet<Option<Stopped>>) -> Stopped {
    loop {
        match tasks.join_next().await {
            Some(Ok(Some(stopped))) => return stopped,
            // A finite component has finished, or the shutdown has begun.
            Some(Ok(None)) => {}
            // `run` catches the panics of a component's work, so a destructor must have panicked.
            Some(Err(error)) => {
                return Stopped {
                    name: "supervisor",
                    failure: Failure::Error(error.into()),
                };
            }
            // All components have finished. The daemon keeps running until it is told to stop.
            None => std::future::pending().await,
        }
    }
}

/// Runs and restarts one component. Returns `Some` if the daemon must stop because of it. Returns
/// `None` at shutdown, or when a finite component has finished.
async fn run(
    monitor: Arc<Monitor>,
    mut lifecycle: Lifecycle,
    stop: CancellationToken,
) -> Option<Stopped> {
    let name = monitor.name;
    // A gate is a precondition for starting: a watch channel that must become true.
    for gate in &mut lifecycle.gates {
        let opened = stop
            .run_until_cancelled(gate.wait_for(|is_open| *is_open))
            .await?;
        if opened.is_err() {
            // The gate's sender was dropped, so the gate can never open. That is expected only
            // during a shutdown.
            let failure = Failure::NeverStarts;
            return (!stop.is_cancelled()).then_some(Stopped { name, failure });
        }
    }
    let mut backoff = RESTART_BACKOFF;
    loop {
        monitor.set_state(State::Running);
        let work = async { (lifecycle.start)().await };
        #[cfg(any(test, feature = "test-hooks"))]
        let work = crate::faults::with_faults(&monitor, work);
        // Every exit yields a `Failure`, and a normal return is `Failure::Returned`. `observe`
        // times each poll, to detect a stall.
        let failure = tokio::select! {
            biased;
            () = stop.cancelled(), if !lifecycle.is_graceful => return None,
            failure = monitor.clone().observe(Failure::run_until_exit(work)) => failure,
        };
        let has_completed = lifecycle.is_finite && matches!(failure, Failure::Returned);
        if stop.is_cancelled() || has_completed {
            monitor.set_state(State::Finished);
            return None;
        }
        if monitor.is_essential {
            // Log now, because the other components may take a while to stop.
            tracing::error!("the component {name} stopped: {}", failure.summary());
            return Some(Stopped { name, failure });
        }
        let consecutive_failures = monitor.record_failure(&failure);
        // The monitor counts from 1 again if the component had been running for a minute.
        if consecutive_failures == 1 {
            backoff.reset();
        }
        let delay = backoff.next_delay();
        tracing::error!(
            "the component {name} restarts in {delay:?}: {}",
            failure.summary()
        );
        // A shutdown during the delay returns `None`.
        stop.run_until_cancelled(sleep(delay)).await?;
    }
}
