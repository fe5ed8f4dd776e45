//! Tests the supervisor, which runs a daemon's named loops (*components*), on a paused clock.

use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::{Component, State, Statuses, Tasks, busy, supervise};

async fn sleep_seconds(count: f64) {
    tokio::time::sleep(Duration::from_secs_f64(count)).await;
}

/// Runs `test` while the components are supervised, and then stops them.
async fn with_supervisor(components: Vec<Component>, test: impl AsyncFnOnce(&Statuses)) {
    let (statuses, stop) = (Statuses::default(), CancellationToken::new());
    let (result, ()) = tokio::join!(supervise(components, &statuses, stop.clone()), async {
        sleep_seconds(0.5).await;
        test(&statuses).await;
        stop.cancel();
    });
    result.unwrap();
    assert_eq!(statuses.list(), []);
}

/// A component that waits forever. The second argument of `restarting` is the input that is cloned
/// for each start.
fn idle(name: &'static str) -> Component {
    Component::restarting(name, (), |()| pending::<()>())
}

fn states(statuses: &Statuses) -> Vec<State> {
    statuses.list().iter().map(|status| status.state).collect()
}

async fn panics() {
    panic!("two\nlines {}", "é".repeat(1000));
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_exit_is_reported_with_its_cause() {
    let nested = |()| async {
        let mut tasks = Tasks::default();
        tasks.spawn("idle", pending::<()>());
        tasks.spawn("inner", panics());
        tasks.first_end().await
    };
    let fails = |()| async { Err::<(), _>(io::Error::other("disk full")) };
    for (component, expected) in [
        (
            Component::restarting("a", (), |()| async {}),
            "it returned unexpectedly",
        ),
        // A finite component may return, but an error still restarts it.
        (Component::restarting("a", (), fails).finite(), "disk full"),
        (
            Component::restarting("a", (), |()| panics()),
            "panicked: two lines é",
        ),
        (
            Component::restarting("a", (), nested),
            "the task inner exited: panicked: two",
        ),
    ] {
        with_supervisor(vec![component], async |statuses| {
            let problem = statuses.list()[0].problem().unwrap();
            assert!(
                problem.starts_with(&format!("is restarting: {expected}")),
                "{problem}"
            );
            // The long message of `panics` has been truncated.
            assert!(problem.len() < 600);
            assert_eq!(
                statuses.list()[0].panics,
                u64::from(expected.contains("panicked"))
            );
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn restarts_back_off() {
    let (starts, began) = (Arc::new(Mutex::new(Vec::new())), Instant::now());
    let component = Component::restarting("a", starts.clone(), move |starts| async move {
        starts.lock().push(began.elapsed().as_secs());
    });
    with_supervisor(vec![component], async |_| sleep_seconds(100.0).await).await;
    // The delay doubles from 1 s up to 30 s.
    assert_eq!(*starts.lock(), [0, 1, 3, 7, 15, 31, 61, 91]);
}

/// A component that is marked `auxiliary`, here `b`, does not affect readiness.
#[tokio::test(start_paused = true)]
async fn only_a_crash_loop_fails_readiness_and_a_stable_minute_ends_it() {
    with_supervisor(vec![idle("a"), idle("b").auxiliary()], async |statuses| {
        // Each step makes both components panic, waits for `wait` seconds, and then compares the
        // reason why the daemon is not ready.
        let down = Some("component a keeps failing: panicked: injected by a test");
        for (wait, expected) in [
            (9.0, None),
            (9.0, None),
            // The third failure in a row is a crash loop. It counts only for `a`.
            (9.0, down),
            // After a back-off of 8 s, the component stays up for over a minute.
            (70.0, None),
            // So this failure counts as the first again.
            (9.0, None),
        ] {
            assert!(statuses.inject_panic("a") && statuses.inject_panic("b"));
            sleep_seconds(wait).await;
            assert_eq!(statuses.unready().as_deref(), expected);
        }
        let registry = caravel_exporter::Registry::new();
        registry.register(statuses.clone()).unwrap();
        let text = String::from_utf8(registry.text().unwrap()).unwrap();
        assert!(text.contains("caravel_component_restarts_total{component=\"b\"} 5"));
        assert!(text.contains("caravel_component_healthy{component=\"a\"} 1"));
    })
    .await;
}

/// A *round* is one poll of a component's future, or the lifetime of a `busy` guard. A component is
/// stalled while a round has lasted for three minutes or more.
#[tokio::test(start_paused = true)]
async fn a_long_round_is_a_stall_and_a_long_wait_is_not() {
    let slow = Component::restarting("slow", (), |()| async {
        let mut tasks = Tasks::default();
        tasks.spawn("inner", async {
            let round = busy();
            sleep_seconds(200.0).await;
            drop(round);
            pending::<()>().await;
        });
        tasks.first_end().await
    });
    with_supervisor(vec![idle("a"), slow], async |statuses| {
        for (wait, expected) in [
            // The waits add up: the round is overdue after 180 s, and ends after 200 s. Component
            // `a` waits the whole time, outside any round.
            (179.0, None),
            (1.0, Some("component slow makes no progress")),
            (20.0, None),
        ] {
            sleep_seconds(wait).await;
            assert_eq!(statuses.unready().as_deref(), expected);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_poll_that_does_not_return_is_a_stall() {
    for (may_block, expected) in [(false, State::Stalled), (true, State::Running)] {
        let (report_state, mut state) = watch::channel(State::Unknown);
        let component = Component::essential("a", async move {
            // Imitate a poll that takes 200 seconds. `advance` moves the clock when it is first
            // polled, and `now_or_never` keeps this task from yielding afterwards.
            futures::FutureExt::now_or_never(tokio::time::advance(Duration::from_secs(200)));
            report_state.send_replace(crate::monitor::Monitor::current().unwrap().status().state);
            pending::<()>().await;
        });
        let component = if may_block {
            component.may_block()
        } else {
            component
        };
        with_supervisor(vec![component], async |_| state.changed().await.unwrap()).await;
        assert_eq!(*state.borrow(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn the_exit_of_an_essential_component_stops_the_others_gracefully() {
    let stop = CancellationToken::new();
    let flushed = Arc::new(Mutex::new(false));
    // A `graceful` component gets time to finish at shutdown. `flush` needs five seconds, and must
    // be given that time. `hung` never finishes, and must not keep `supervise` from returning.
    let flush = Component::restarting(
        "flush",
        (stop.clone(), flushed.clone()),
        |(stop, flushed)| async move {
            stop.cancelled().await;
            sleep_seconds(5.0).await;
            *flushed.lock() = true;
        },
    );
    let components = vec![
        flush.graceful(),
        idle("hung").graceful(),
        Component::essential("api", panics()),
    ];
    let stopped = supervise(components, &Statuses::default(), stop).await;
    assert_eq!(stopped.unwrap_err().name, "api");
    assert!(*flushed.lock());
}

/// A gate is a flag that must be true before a component starts.
#[tokio::test(start_paused = true)]
async fn a_gate_delays_the_start() {
    let (open, gate) = watch::channel(false);
    let once = Component::essential("once", async {})
        .finite()
        .after(gate.clone());
    with_supervisor(vec![once, idle("a").after(gate)], async |statuses| {
        assert_eq!(states(statuses), [State::Waiting; 2]);
        open.send_replace(true);
        sleep_seconds(1.0).await;
        assert_eq!(states(statuses), [State::Finished, State::Running]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_only_component_runs_once_for_each_epoch() {
    // The value is the *epoch*, which identifies a leader's term. It is `None` on a follower.
    let (elect, leadership) = watch::channel(None);
    let runs = Arc::new(Mutex::new(Vec::new()));
    let component = Component::while_leader(
        "a",
        leadership,
        runs.clone(),
        |runs, epoch: u8| async move {
            // The weak reference shows whether this run is still alive.
            let epoch = Arc::new(epoch);
            runs.lock().push(Arc::downgrade(&epoch));
            pending::<()>().await;
        },
    );
    with_supervisor(vec![component], async |statuses| {
        for epoch in [None, Some(1), Some(2), None] {
            elect.send_replace(epoch);
            sleep_seconds(1.0).await;
            let running: Vec<u8> = runs
                .lock()
                .iter()
                .filter_map(|run| Some(*run.upgrade()?))
                .collect();
            assert_eq!(running, epoch.as_slice());
            assert_eq!(
                states(statuses),
                [epoch.map_or(State::Waiting, |_| State::Running)]
            );
        }
        assert_eq!(statuses.list()[0].restarts, 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_gate_that_can_no_longer_open_stops_the_daemon() {
    // The gate's sender is dropped at once.
    let (statuses, gate) = (Statuses::default(), watch::channel(false).1);
    let supervising = supervise(
        vec![idle("a").after(gate)],
        &statuses,
        CancellationToken::new(),
    );
    let stopped = tokio::time::timeout(Duration::from_secs(60), supervising).await;
    assert_eq!(stopped.unwrap().unwrap_err().name, "a");
}

#[tokio::test(start_paused = true)]
async fn the_panic_of_a_worker_is_remembered_after_its_supervisor_has_stopped() {
    let component = Component::restarting("a", (), |()| async {
        let mut tasks = Tasks::default();
        tasks.spawn("workers", caravel_host::spawn(panics()));
        tasks.first_end().await
    });
    let mut kept_statuses = Statuses::default();
    assert_eq!(kept_statuses.panicked(), None);
    with_supervisor(vec![component.auxiliary()], async |statuses| {
        assert_eq!(statuses.panicked().as_deref(), Some("a"));
        kept_statuses = statuses.clone();
    })
    .await;
    assert_eq!(kept_statuses.panicked().as_deref(), Some("a"));
}

#[tokio::test(start_paused = true)]
async fn a_round_in_another_task_stalls_its_component() {
    let component = Component::restarting("a", (), |()| {
        // `monitored` attributes the spawned task's rounds to this component.
        caravel_host::spawn(crate::monitored(async {
            let _round = busy();
            pending::<()>().await;
        }))
    });
    with_supervisor(vec![component], async |statuses| {
        sleep_seconds(180.0).await;
        assert_eq!(states(statuses), [State::Stalled]);
    })
    .await;
}
