//! Table tests of `plan` and `status`, which compute a pod's next steps and its status from its
//! observed state. Times are in seconds.
//!
//! An *attempt* is one run of a container.

mod actions;
mod ending;
mod reboot;
mod resize;
mod restarts;
mod statuses;

use caravel_runtime::{ContainerState, Exit, Started};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::observed::{Attempt, ImageState, KillRequest, Observed, Probes, Stage, StartFailure};
use super::plan::{Step, plan};
use super::status::status;

fn at(seconds: i64) -> Timestamp {
    Timestamp::from_second(1_800_000_000 + seconds).unwrap()
}

fn pod(spec: serde_json::Value) -> Pod {
    serde_json::from_value(
        json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}, "spec": spec}),
    )
    .unwrap()
}

/// Builds a pod with this restart policy and one container, `main`.
fn one(policy: &str) -> Pod {
    pod(json!({"restartPolicy": policy, "containers": [{"name": "main", "image": "a:1"}]}))
}

fn deleted(mut pod: Pod, grace: i64) -> Pod {
    pod.metadata.deletion_timestamp = Some(caravel_api::time::time(at(0)));
    pod.metadata.deletion_grace_period_seconds = Some(grace);
    pod
}

/// Builds an attempt whose ID is `id` followed by its restart count. `consecutive_restarts`
/// determines the back-off before the next attempt.
fn attempt(restart_count: u32, consecutive_restarts: u32, state: ContainerState) -> Attempt {
    Attempt {
        id: format!("id{restart_count}"),
        restart_count,
        consecutive_restarts,
        image: "a:1".into(),
        image_id: "sha".into(),
        requested_image: "a:1".into(),
        state,
        message: None,
        exit_seen_at: at(0),
        start_failed: false,
        is_from_old_sandbox: false,
        must_restart: false,
        is_unfinished: false,
        superseded: false,
    }
}

fn running(restart_count: u32) -> Attempt {
    attempt(
        restart_count,
        0,
        ContainerState::Running(Started {
            pid: 1,
            start_time: 1,
            started_at: at(0),
        }),
    )
}

/// Builds an attempt that ran from the time `from` until `to`, and exited with `code`.
fn ended(restart_count: u32, consecutive_restarts: u32, code: i32, from: i64, to: i64) -> Attempt {
    attempt(
        restart_count,
        consecutive_restarts,
        ContainerState::Exited(Exit {
            code,
            signal: None,
            oom: code == 137,
            started_at: at(from),
            finished_at: at(to),
        }),
    )
}

/// Builds a state in which the sandbox and the volumes are set up, the images are present, and the
/// status has been written to the API server.
fn ready() -> Observed {
    let mut observed = Observed {
        sandbox: Stage::Ready(()),
        volumes: Stage::Ready(()),
        is_status_written: true,
        ip: "10.42.0.2".parse().ok(),
        ..Observed::default()
    };
    for name in ["main", "init", "side"] {
        observed.images.insert(name.into(), ImageState::Present);
    }
    observed
}

/// Sets the attempts of the container `name`. A running attempt has passed its postStart hook and
/// its probes.
fn with(mut observed: Observed, name: &str, attempts: Vec<Attempt>) -> Observed {
    for attempt in attempts.iter().filter(|a| a.may_be_running()) {
        observed.probes.insert(
            attempt.id.clone(),
            Probes {
                post_start_done: true,
                started: true,
                ready: true,
            },
        );
    }
    observed.attempts.insert(name.into(), attempts);
    observed
}

/// Formats the steps. A start is `start CONTAINER RESTART_COUNT/CONSECUTIVE_RESTARTS`, and `again
/// at TIME` says when the pod is to be planned again.
fn shown(steps: &[Step]) -> String {
    let describe = |step: &Step| match step {
        Step::CreateSandbox => "sandbox".into(),
        Step::SetUpVolumes => "volumes".into(),
        Step::Resize => "resize".into(),
        Step::GetImage {
            container, policy, ..
        } => format!("image {container} {policy:?}"),
        Step::Start {
            container,
            restart_count,
            consecutive_restarts,
        } => format!("start {container} {restart_count}/{consecutive_restarts}"),
        Step::PostStart { container, .. } => format!("hook {container}"),
        Step::Stop(stop) => format!("stop {} {}s ({})", stop.id, stop.grace, stop.message),
        Step::Remove { id, .. } => format!("remove {id}"),
        Step::BackingOff { container, .. } => format!("backing off {container}"),
        Step::Unprepare => "unprepare".into(),
        Step::CleanUp => "clean up".into(),
        Step::DeleteObject => "delete".into(),
        Step::SyncAt(when) => format!("again at {}", when.duration_since(at(0)).as_secs()),
    };
    steps.iter().map(describe).collect::<Vec<_>>().join(", ")
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn plans() {
    // Exit codes.
    const SUCCESS: i32 = 0;
    const FAILURE: i32 = 1;
    const OTHER_FAILURE: i32 = 2;
    // The first attempt, which ran from time 0 to time 1.
    let first_run = |exit_code| ended(0, 0, exit_code, 0, 1);
    // The `nth` restart in a row, which ran during the times `ran`.
    let failed_restart =
        |nth, ran: std::ops::Range<i64>| ended(nth, nth, FAILURE, ran.start, ran.end);
    let init = || {
        pod(
            json!({"restartPolicy": "Always", "initContainers": [{"name": "init", "image": "a:1"}], "containers": [{"name": "main", "image": "a:1"}]}),
        )
    };
    let sidecar = || {
        pod(
            json!({"initContainers": [{"name": "side", "image": "a:1", "restartPolicy": "Always"}], "containers": [{"name": "main", "image": "a:1"}]}),
        )
    };
    let init_without_restarts = || {
        pod(
            json!({"restartPolicy": "Never", "initContainers": [{"name": "init", "image": "a:1"}], "containers": [{"name": "main", "image": "a:1"}]}),
        )
    };
    let with_deadline = || {
        let mut pod = pod(
            json!({"activeDeadlineSeconds": 5, "containers": [{"name": "main", "image": "a:1"}]}),
        );
        pod.status = Some(
            serde_json::from_value(json!({"startTime": caravel_api::time::time(at(0))})).unwrap(),
        );
        pod
    };
    let changed_image = || pod(json!({"containers": [{"name": "main", "image": "b:2"}]}));
    let failed_pull = |retry_at| {
        let mut observed = ready();
        observed.images.insert(
            "main".into(),
            ImageState::Failed {
                image: "a:1".into(),
                reason: "ErrImagePull",
                message: "x".into(),
                failures: 1,
                retry_at: at(retry_at),
            },
        );
        observed
    };
    let stopping = {
        let mut observed = with(ready(), "main", vec![running(0)]);
        observed.stopping.insert("id0".into(), at(30));
        observed
    };
    let unhealthy = {
        let mut observed = with(ready(), "main", vec![running(0)]);
        observed.kill_requests.insert(
            "id0".into(),
            KillRequest {
                message: "unhealthy".into(),
                grace: Some(7),
                restarts: true,
            },
        );
        observed
    };
    let misconfigured = {
        let mut observed = ready();
        observed.start_failures.insert(
            "main".into(),
            StartFailure {
                reason: "CreateContainerConfigError",
                message: "x".into(),
                failures: 1,
                retry_at: at(10),
            },
        );
        observed
    };
    // Columns: the case, the pod, its observed state, the current time, and the expected steps.
    // A step `start main 8/1` means restart number 8, which is the first of a new series.
    for (case, pod, observed, now, want) in [
        (
            "a new pod",
            one("Always"),
            Observed::default(),
            0,
            "sandbox, volumes, image main IfNotPresent",
        ),
        (
            "setup is in progress",
            one("Always"),
            Observed {
                sandbox: Stage::InProgress,
                volumes: Stage::InProgress,
                images: [("main".to_owned(), ImageState::Pulling)].into(),
                ..Observed::default()
            },
            0,
            "",
        ),
        (
            "setup is complete",
            one("Always"),
            ready(),
            0,
            "start main 0/0",
        ),
        (
            "starting",
            one("Always"),
            Observed {
                starting: ["main".to_owned()].into(),
                ..ready()
            },
            0,
            "",
        ),
        (
            "running",
            one("Always"),
            with(ready(), "main", vec![running(0)]),
            0,
            "",
        ),
        (
            "the first restart is immediate",
            one("Always"),
            with(ready(), "main", vec![first_run(FAILURE)]),
            1,
            "start main 1/1",
        ),
        // The back-off is 10 s, counted from the exit at time 1.
        (
            "the second restart backs off",
            one("Always"),
            with(ready(), "main", vec![failed_restart(1, 0..1)]),
            5,
            "backing off main, again at 11",
        ),
        (
            "the back-off has expired",
            one("Always"),
            with(ready(), "main", vec![failed_restart(1, 0..1)]),
            11,
            "start main 2/2",
        ),
        (
            "a long run resets the back-off",
            one("Always"),
            with(ready(), "main", vec![failed_restart(7, 0..700)]),
            700,
            "start main 8/1",
        ),
        (
            "success under OnFailure",
            one("OnFailure"),
            with(ready(), "main", vec![first_run(SUCCESS)]),
            1,
            "clean up",
        ),
        (
            "failure under OnFailure",
            one("OnFailure"),
            with(ready(), "main", vec![first_run(OTHER_FAILURE)]),
            1,
            "start main 1/1",
        ),
        (
            "failure under Never",
            one("Never"),
            with(ready(), "main", vec![first_run(OTHER_FAILURE)]),
            1,
            "clean up",
        ),
        (
            "cleanup waits for the final status write",
            one("Never"),
            Observed {
                is_status_written: false,
                ..with(ready(), "main", vec![first_run(OTHER_FAILURE)])
            },
            1,
            "",
        ),
        (
            "old attempts are removed",
            one("Always"),
            with(
                ready(),
                "main",
                vec![first_run(FAILURE), failed_restart(1, 2..3), running(2)],
            ),
            20,
            "remove id0",
        ),
        (
            "a failed pull backs off",
            one("Always"),
            failed_pull(10),
            5,
            "again at 10",
        ),
        (
            "a failed pull is retried",
            one("Always"),
            failed_pull(10),
            10,
            "image main IfNotPresent",
        ),
        (
            "a missing ConfigMap backs off",
            one("Always"),
            misconfigured,
            5,
            "again at 10",
        ),
        ("init first", init(), ready(), 0, "start init 0/0"),
        (
            "init running",
            init(),
            with(ready(), "init", vec![running(0)]),
            0,
            "",
        ),
        (
            "init done",
            init(),
            with(ready(), "init", vec![first_run(SUCCESS)]),
            1,
            "start main 0/0",
        ),
        (
            "init failed",
            init(),
            with(ready(), "init", vec![first_run(FAILURE)]),
            1,
            "start init 1/1",
        ),
        (
            "init failed under Never",
            init_without_restarts(),
            with(ready(), "init", vec![first_run(FAILURE)]),
            1,
            "clean up",
        ),
        (
            "a running sidecar does not block the main container",
            sidecar(),
            with(ready(), "side", vec![running(0)]),
            1,
            "start main 0/0",
        ),
        (
            "a changed image",
            changed_image(),
            with(ready(), "main", vec![running(0)]),
            0,
            "stop id0 30s (Container main definition changed, will be restarted)",
        ),
        (
            "an unhealthy container",
            one("Always"),
            unhealthy,
            0,
            "stop id0 7s (unhealthy)",
        ),
        ("being stopped", deleted(one("Always"), 30), stopping, 0, ""),
        (
            "deleted",
            deleted(one("Always"), 12),
            with(ready(), "main", vec![running(0)]),
            0,
            "stop id0 12s (Stopping container main)",
        ),
        (
            "deleted and exited",
            deleted(one("Always"), 12),
            with(ready(), "main", vec![first_run(SUCCESS)]),
            2,
            "clean up",
        ),
        (
            "deleted and cleaned up",
            deleted(one("Always"), 12),
            Observed {
                cleanup_started: true,
                cleaned: true,
                ..with(ready(), "main", vec![first_run(SUCCESS)])
            },
            2,
            "delete",
        ),
        (
            "deleted before it started",
            deleted(one("Always"), 0),
            Observed {
                is_status_written: true,
                ..Observed::default()
            },
            0,
            "clean up",
        ),
        (
            "force-deleted from the API",
            one("Always"),
            Observed {
                is_object_deleted: true,
                ..with(ready(), "main", vec![running(0)])
            },
            0,
            "stop id0 30s (Stopping container main)",
        ),
        (
            "over its deadline",
            with_deadline(),
            with(ready(), "main", vec![running(0)]),
            6,
            "stop id0 30s (Stopping container main)",
        ),
        (
            "before its deadline",
            with_deadline(),
            with(ready(), "main", vec![running(0)]),
            2,
            "again at 5",
        ),
    ] {
        assert_eq!(shown(&plan(&pod, &observed, at(now))), want, "{case}");
    }
}

fn state_summary(state: Option<&k8s_openapi::api::core::v1::ContainerState>) -> String {
    let Some(state) = state else {
        return "-".into();
    };
    if let Some(waiting) = &state.waiting {
        let reason = waiting.reason.clone().unwrap_or_default();
        match &waiting.message {
            Some(message) => format!("{reason}({message})"),
            None => reason,
        }
    } else if state.running.is_some() {
        "Running".into()
    } else if let Some(exit) = &state.terminated {
        let reason = exit.reason.clone().unwrap_or_default();
        format!("{reason}:{}", exit.exit_code)
    } else {
        "-".into()
    }
}

/// Formats the status as `PHASE | CONTAINERS | CONDITIONS THAT ARE NOT TRUE`. A container is `NAME
/// STATE last LAST_STATE xRESTARTS`, followed by `ready` if the container is ready. A state is `-`
/// if absent, `REASON(MESSAGE)` if waiting, `Running`, or `REASON:EXIT_CODE` if terminated:
///
/// ```text
/// Failed | main Error:3 last - x0 | Ready PodFailed; ContainersReady PodFailed
/// ```
fn status_summary(pod: &Pod, observed: &Observed, now: i64) -> String {
    let status = status(pod, observed, None, at(now));
    let show_container = |container: &k8s_openapi::api::core::v1::ContainerStatus| {
        format!(
            "{} {} last {} x{}{}",
            container.name,
            state_summary(container.state.as_ref()),
            state_summary(container.last_state.as_ref()),
            container.restart_count,
            if container.ready { " ready" } else { "" }
        )
    };
    let containers: Vec<_> = status
        .init_container_statuses
        .iter()
        .flatten()
        .chain(status.container_statuses.iter().flatten())
        .map(show_container)
        .collect();
    let conditions: Vec<_> = status
        .conditions
        .iter()
        .flatten()
        .filter(|condition| condition.status != "True")
        .map(|condition| {
            format!(
                "{} {} {}",
                condition.type_,
                condition.reason.clone().unwrap_or_default(),
                condition.message.clone().unwrap_or_default()
            )
            .trim()
            .to_owned()
        })
        .collect();
    format!(
        "{} | {} | {}",
        status.phase.unwrap_or_default(),
        containers.join("; "),
        conditions.join("; ")
    )
}
