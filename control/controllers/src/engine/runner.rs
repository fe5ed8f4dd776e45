//! Starts the loops of all controllers on the server that is the leader. Each write carries the
//! leader's Raft term (the *epoch*), so it is refused once another server has become the leader.

use std::sync::Arc;

use caravel_api::time;
use caravel_store::{Epoch, Store};
use caravel_supervisor::{TaskEnded, Tasks};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::CONTROLLERS;
use crate::engine::controller::Controller;
use crate::engine::leadership::Leadership;
use crate::engine::metrics::MeteredExecutor;
use crate::engine::offload::Offload;
use crate::engine::reconciler::Reconciler;
use crate::engine::recorder;
use crate::engine::revision_clock::RevisionClock;
use crate::engine::wakes::Wakes;
use crate::engine::writes::executor::Executor;
use crate::settings::Settings;

/// Runs every controller for as long as this server is the leader. Returns only if one of the loops
/// has failed. `executor` applies the controllers' writes through the API server.
pub async fn run(
    store: Store,
    executor: Arc<dyn Executor>,
    settings: Settings,
    epoch: Epoch,
) -> TaskEnded {
    run_controllers(CONTROLLERS, store, executor, settings, epoch).await
}

/// As [`run`], with a given list of controllers, for tests.
pub async fn run_controllers(
    controllers: &'static [Controller],
    store: Store,
    executor: Arc<dyn Executor>,
    settings: Settings,
    epoch: Epoch,
) -> TaskEnded {
    tracing::info!(
        ?epoch,
        controllers = controllers.len(),
        "this server is the leader: starting the controllers"
    );
    // If the controllers were restarted under the same leader, writes of their earlier run may
    // still be in flight. Wait until each write has been committed or has failed.
    store.await_undecided_writes().await;
    let mut tasks = Tasks::default();
    // All controllers share this state.
    let leader = Arc::new(Leadership {
        store: store.clone(),
        events: recorder::start(&mut tasks, &store, executor.clone(), epoch),
        executor: Arc::new(MeteredExecutor {
            inner: executor,
            store: store.clone(),
            metrics: settings.metrics.clone(),
        }),
        // The clock records when each revision was first seen, to measure the age of Lease
        // renewals.
        revision_clock: RevisionClock::new(settings.observation_window()),
        settings,
        epoch,
        since: time::now(),
        // `Offload` limits the controllers' blocking threads.
        offload: Offload::new(),
        slow_namespaces: Default::default(),
        clock_jumped: watch::Sender::new(()),
    });
    tasks.spawn("clocks", leader.clone().watch_clocks());
    // A *wake* is a controller's event handler. The task "wakes" follows the store's changes, and
    // puts the keys to reconcile into each controller's inbox.
    let mut wakes = Wakes::default();
    for controller in controllers {
        let inbox = wakes.subscribe(controller);
        tasks.spawn(
            controller.name,
            Reconciler::new(controller, leader.clone()).run(inbox),
        );
    }
    let on_revision = move |revision| leader.revision_clock.observe(revision, Instant::now());
    tasks.spawn("wakes", wakes.follow(store, on_revision));
    tasks.first_end().await
}

#[cfg(test)]
mod tests;
