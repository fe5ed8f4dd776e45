//! Tests of the status that is computed from a pod's observed state. Times are in seconds.
//!
//! A status is shown as `PHASE | CONTAINERS | CONDITIONS THAT ARE NOT TRUE`. A container is `NAME
//! STATE last LAST_STATE xRESTARTS`, followed by `ready` if the container is ready.
//!
//! - `one(policy)` is a pod with that restart policy and the single container `main`.
//! - `ready()` is a state in which the sandbox, the volumes and the images are set up.
//! - An *attempt* is one run of a container. `running(n)` is a running attempt after `n` restarts.

use super::*;

const SUCCESS: i32 = 0;
const FAILURE: i32 = 5;
const OTHER_FAILURE: i32 = 3;
const OUT_OF_MEMORY: i32 = 137;

/// The state of a pod whose setup is complete, and whose container `main` has had these attempts.
fn main_has(attempts: Vec<Attempt>) -> Observed {
    with(ready(), "main", attempts)
}

/// A container's first attempt, which ran from second 0 to second 1.
fn first_exited(code: i32) -> Attempt {
    let (restart_count, consecutive_restarts, from, to) = (0, 0, 0, 1);
    ended(restart_count, consecutive_restarts, code, from, to)
}

/// A container's second attempt, which ran from second 2 to second 3.
fn second_exited(code: i32) -> Attempt {
    let (restart_count, consecutive_restarts, from, to) = (1, 1, 2, 3);
    ended(restart_count, consecutive_restarts, code, from, to)
}

const NOT_READY: &str = "Ready ContainersNotReady containers with unready status: [main]; ContainersReady ContainersNotReady containers with unready status: [main]";

/// A pod, its observed state, and the status that is expected at the time `now`.
struct Case {
    name: &'static str,
    pod: Pod,
    observed: Observed,
    now: i64,
    want: String,
}

#[test]
fn statuses() {
    for case in cases_of_a_start().into_iter().chain(cases_after_an_exit()) {
        let got = status_summary(&case.pod, &case.observed, case.now);
        assert_eq!(got, case.want, "{}", case.name);
    }
}

fn failed_pull() -> Observed {
    let mut observed = ready();
    observed.images.insert(
        "main".into(),
        ImageState::Failed {
            image: "volume:1".into(),
            reason: "ErrImagePull",
            message: "refused".into(),
            failures: 1,
            // The time of the next pull attempt.
            retry_at: at(10),
        },
    );
    observed
}

fn cases_of_a_start() -> Vec<Case> {
    let pod_with_init = || {
        pod(
            json!({"initContainers": [{"name": "init", "image": "a:1"}], "containers": [{"name": "main", "image": "a:1"}]}),
        )
    };
    let unready = {
        let mut observed = main_has(vec![running(0)]);
        // `id0` is the ID of the first attempt.
        observed.probes.insert(
            "id0".into(),
            Probes {
                // The postStart hook has succeeded.
                post_start_done: true,
                started: true,
                ready: false,
            },
        );
        observed
    };
    let init_done = with(ready(), "init", vec![first_exited(SUCCESS)]);
    vec![
        Case {
            name: "new",
            pod: one("Always"),
            observed: Observed::default(),
            now: 0,
            want: format!(
                "Pending | main ContainerCreating last - x0 | PodReadyToStartContainers; {NOT_READY}"
            ),
        },
        Case {
            name: "without its volumes",
            pod: one("Always"),
            observed: Observed {
                volumes: Stage::InProgress,
                ..ready()
            },
            now: 0,
            want: format!(
                "Pending | main ContainerCreating last - x0 | PodReadyToStartContainers; {NOT_READY}"
            ),
        },
        Case {
            name: "running",
            pod: one("Always"),
            observed: main_has(vec![running(0)]),
            now: 0,
            want: "Running | main Running last - x0 ready | ".into(),
        },
        Case {
            name: "unready",
            pod: one("Always"),
            observed: unready,
            now: 0,
            want: format!("Running | main Running last - x0 | {NOT_READY}"),
        },
        Case {
            name: "waiting for init",
            pod: pod_with_init(),
            observed: with(ready(), "init", vec![running(0)]),
            now: 0,
            want: format!(
                "Pending | init Running last - x0; main PodInitializing last - x0 | Initialized ContainersNotInitialized containers with incomplete status: [init]; {NOT_READY}"
            ),
        },
        Case {
            name: "after init",
            pod: pod_with_init(),
            observed: with(init_done, "main", vec![running(0)]),
            now: 2,
            want: "Running | init Completed:0 last - x0 ready; main Running last - x0 ready | "
                .into(),
        },
        // A failed pull shows as ErrImagePull for 3 seconds, and then as ImagePullBackOff.
        Case {
            name: "a failed pull",
            pod: one("Always"),
            observed: failed_pull(),
            now: 1,
            want: format!("Pending | main ErrImagePull(refused) last - x0 | {NOT_READY}"),
        },
        Case {
            name: "a failed pull that backs off",
            pod: one("Always"),
            observed: failed_pull(),
            now: 4,
            want: format!(
                "Pending | main ImagePullBackOff(Back-off pulling image \"volume:1\": ErrImagePull: refused) last - x0 | {NOT_READY}"
            ),
        },
    ]
}

fn cases_after_an_exit() -> Vec<Case> {
    vec![
        // The first restart is immediate, so only the second crash leads to a back-off. In the
        // back-off's message, `p_n(u)` is the pod's name, namespace and UID.
        Case {
            name: "crashed once",
            pod: one("Always"),
            observed: main_has(vec![first_exited(FAILURE)]),
            now: 1,
            want: format!("Running | main Error:5 last - x0 | {NOT_READY}"),
        },
        Case {
            name: "backing off",
            pod: one("Always"),
            observed: main_has(vec![first_exited(FAILURE), second_exited(FAILURE)]),
            now: 4,
            want: format!("Running | main CrashLoopBackOff(back-off 10s restarting failed container=main pod=p_n(u)) last Error:5 x1 | {NOT_READY}"),
        },
        Case {
            name: "restarted",
            pod: one("Always"),
            observed: main_has(vec![first_exited(OUT_OF_MEMORY), running(1)]),
            now: 4,
            want: "Running | main Running last OOMKilled:137 x1 ready | ".into(),
        },
        Case {
            name: "succeeded",
            pod: one("Never"),
            observed: main_has(vec![first_exited(SUCCESS)]),
            now: 4,
            want: "Succeeded | main Completed:0 last - x0 | Ready PodCompleted; ContainersReady PodCompleted".into(),
        },
        Case {
            name: "failed",
            pod: one("Never"),
            observed: main_has(vec![first_exited(OTHER_FAILURE)]),
            now: 4,
            want: "Failed | main Error:3 last - x0 | Ready PodFailed; ContainersReady PodFailed".into(),
        },
    ]
}

#[test]
fn an_unchanged_condition_keeps_its_transition_time() {
    let pod = one("Always");
    let first = status(&pod, &Observed::default(), None, at(0));
    let second = status(&pod, &main_has(vec![running(0)]), Some(&first), at(5));
    let transition_time = |kind: &str| {
        let mut conditions = second.conditions.iter().flatten();
        let condition = conditions
            .find(|condition| condition.type_ == kind)
            .unwrap();
        condition.last_transition_time.clone().unwrap().0
    };
    assert_eq!(transition_time("Initialized"), at(0));
    assert_eq!(transition_time("Ready"), at(5));
    assert_eq!(second.start_time, first.start_time);
}
