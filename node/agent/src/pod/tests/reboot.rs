//! Tests of what a pod does after a reboot, and of when its phase becomes final.
//!
//! The tests build a pod's observed state, and check the pod's status and the planned steps, which
//! `shown` formats as text. Times are in seconds. In the step `start main 8/1`, 8 is the new
//! restart count, and 1 is the number of consecutive restarts. The helpers come from the parent
//! module:
//!
//! - `one(policy)` is a pod with that restart policy and the single container `main`.
//! - `with(ready(), name, attempts)` is the state of a pod whose sandbox, volumes and image are
//!   ready, and whose container `name` has made these attempts (runs).
//! - `running(restarts)` is a running attempt. Its ID is `id` followed by that number.

use caravel_runtime::{Container as RuntimeContainer, ContainerSpec};

use super::*;
use crate::container::label;
use crate::pod::recovery::recover;
use crate::pod::termination::{Cause, Termination};

/// The exit code that a container gets if it was running when the machine went down.
const INTERRUPTED: i32 = 255;
/// The exit code of a process that was ended by SIGTERM.
const TERMINATED: i32 = 143;

/// An attempt that has exited.
struct Ended {
    restarts: u32,
    consecutive_restarts: u32,
    code: i32,
    from: i64,
    to: i64,
}

const SUCCEEDED: Ended = Ended {
    restarts: 0,
    consecutive_restarts: 0,
    code: 0,
    from: 0,
    to: 1,
};

impl Ended {
    fn attempt(self) -> Attempt {
        ended(
            self.restarts,
            self.consecutive_restarts,
            self.code,
            self.from,
            self.to,
        )
    }
}

/// The state that a restarted daemon builds from the runtime's records and the pod's status.
fn recovered(pod: &Pod, records: &[RuntimeContainer]) -> Observed {
    let sandbox = None;
    let node_ips = (std::net::IpAddr::from([192, 0, 2, 1]), None);
    recover(pod, records, sandbox, node_ips, at(9))
}

fn with_init(policy: &str) -> Pod {
    let container = |name: &str| json!([{"name": name, "image": "a:1"}]);
    pod(
        json!({"restartPolicy": policy, "initContainers": container("init"), "containers": container("main")}),
    )
}

/// Simulates a power failure. Returns the pod and the state that the restarted daemon observes once
/// a new sandbox is ready. If `has_records` is false, the runtime has lost its records of the
/// containers, and only the pod's status remains.
fn rebooted(mut pod: Pod, before: &Observed, has_records: bool) -> (Pod, Observed) {
    // The API server has the status from before the failure.
    pod.status = Some(status(&pod, before, None, at(5)));
    // Turn each attempt into the record that the runtime would have after the reboot.
    let to_record = |name: &String, attempt: &Attempt| RuntimeContainer {
        spec: ContainerSpec {
            id: attempt.id.clone(),
            labels: [
                (label::CONTAINER.into(), name.clone()),
                (
                    label::RESTART_COUNT.into(),
                    attempt.restart_count.to_string(),
                ),
                (
                    label::CONSECUTIVE_RESTARTS.into(),
                    attempt.consecutive_restarts.to_string(),
                ),
            ]
            .into(),
            ..ContainerSpec::default()
        },
        state: match attempt.exit() {
            Some(exit) => ContainerState::Exited(exit),
            None => {
                let interrupted = Ended {
                    code: INTERRUPTED,
                    to: 9,
                    ..SUCCEEDED
                };
                ContainerState::Interrupted(interrupted.attempt().exit().unwrap())
            }
        },
        earlier_boot: true,
    };
    let mut records = Vec::new();
    if has_records {
        for (name, attempts) in &before.attempts {
            records.extend(attempts.iter().map(|attempt| to_record(name, attempt)));
        }
    }
    let mut observed = recovered(&pod, &records);
    // `recover` leaves the state of an exited container for the pod's task to query from the
    // runtime. No task runs here, so copy the state from the record.
    for attempt in observed.attempts.values_mut().flatten() {
        if let Some(record) = records.iter().find(|record| record.id() == attempt.id) {
            attempt.state = record.state.clone();
        }
    }
    // Keep only the attempts. The rest of the state is that of a new, ready sandbox.
    let attempts = observed.attempts;
    (
        pod,
        Observed {
            attempts,
            ..ready()
        },
    )
}

#[test]
fn after_a_reboot_the_restart_policy_decides() {
    let main = |attempts| with(ready(), "main", attempts);
    let initialized = |observed| with(observed, "init", vec![SUCCEEDED.attempt()]);
    let crashed = |restarts, run: std::ops::Range<i64>| {
        Ended {
            restarts,
            consecutive_restarts: restarts,
            code: 1,
            from: run.start,
            to: run.end,
        }
        .attempt()
    };
    // Columns: the pod, its state before the reboot, and its phase and steps afterwards.
    for (pod, before, phase, steps) in [
        (one("Never"), main(vec![running(0)]), "Failed", "clean up"),
        // A container that never ran may still start under `Never`.
        (one("Never"), ready(), "Pending", "start main 0/0"),
        (
            one("OnFailure"),
            main(vec![running(0)]),
            "Running",
            "start main 1/1",
        ),
        // A reboot resets the back-off, but not the restart count.
        (
            one("Always"),
            main(vec![crashed(6, 0..1), crashed(7, 2..3)]),
            "Running",
            "start main 8/1",
        ),
        // The init container must run again in the new sandbox. The next rows fail under `Never`.
        (
            with_init("Always"),
            initialized(main(vec![running(3)])),
            "Running",
            "start init 1/1",
        ),
        (
            with_init("Never"),
            initialized(main(vec![running(3)])),
            "Failed",
            "clean up",
        ),
        (
            with_init("Never"),
            initialized(ready()),
            "Failed",
            "clean up",
        ),
        (
            with_init("Never"),
            with(ready(), "init", vec![running(0)]),
            "Failed",
            "clean up",
        ),
    ] {
        for has_records in [true, false] {
            let (pod, observed) = rebooted(pod.clone(), &before, has_records);
            let reported = status(&pod, &observed, None, at(10)).phase.unwrap();
            let planned = shown(&plan(&pod, &observed, at(10)));
            assert_eq!(
                (reported.as_str(), planned.as_str()),
                (phase, steps),
                "{has_records} {:?}",
                pod.spec
            );
        }
    }
}

#[test]
fn a_container_that_containerd_ran_is_treated_as_interrupted_by_a_reboot() {
    // The pod ran under a kubelet, so only its status shows the container, with two restarts.
    for (policy, phase, steps) in [
        ("Never", "Failed", "clean up"),
        ("Always", "Running", "start main 3/1"),
    ] {
        let mut pod = one(policy);
        let container = json!({
            "name": "main", "image": "a:1", "imageID": "", "ready": true, "restartCount": 2,
            "containerID": "containerd://0a1b", "state": {"running": {}},
        });
        let stored = json!({"phase": "Running", "containerStatuses": [container]});
        pod.status = Some(serde_json::from_value(stored).unwrap());
        let observed = Observed {
            attempts: recovered(&pod, &[]).attempts,
            ..ready()
        };
        let reported = status(&pod, &observed, None, at(10)).phase.unwrap();
        let planned = shown(&plan(&pod, &observed, at(10)));
        assert_eq!((reported.as_str(), planned.as_str()), (phase, steps));
    }
}

#[test]
fn a_container_that_succeeded_before_the_reboot_does_not_run_again() {
    let pod = pod(
        json!({"restartPolicy": "OnFailure", "containers": [{"name": "side"}, {"name": "main"}]}),
    );
    let before = with(
        with(ready(), "side", vec![SUCCEEDED.attempt()]),
        "main",
        vec![running(2)],
    );
    for has_records in [true, false] {
        let (pod, mut observed) = rebooted(pod.clone(), &before, has_records);
        assert_eq!(shown(&plan(&pod, &observed, at(10))), "start main 3/1");
        observed.attempts.get_mut("main").unwrap().push(running(3));
        let main = status(&pod, &observed, None, at(11))
            .container_statuses
            .unwrap()
            .remove(1);
        let last = main.last_state.unwrap().terminated.unwrap();
        assert_eq!(
            (main.restart_count, last.exit_code, last.reason.as_deref()),
            (3, INTERRUPTED, Some("Unknown"))
        );
    }
}

#[test]
fn no_phase_is_final_while_a_container_runs() {
    let side = json!({"name": "side", "restartPolicy": "Always"});
    let spec = json!({"restartPolicy": "Never", "activeDeadlineSeconds": 60, "initContainers": [side], "containers": [{"name": "main"}]});
    let mut pod = pod(spec);
    pod.status = Some(status(&pod, &ready(), None, at(0)));
    let (pressure, limit, shutdown) = (
        Some(Cause::NodePressure),
        Some(Cause::StorageLimit),
        Some(Cause::Shutdown),
    );
    // Columns: why the pod is terminated, the exit code and exit time of `main`, the final phase
    // and reason, and whether the pod gets the condition `DisruptionTarget`. An exit at time 70 is
    // past the deadline. Exceeding a storage limit is the pod's own fault, and so no disruption.
    for (cause, code, exited, phase, reason, disrupted) in [
        (None, 0, 10, "Succeeded", None, false),
        (None, 1, 10, "Failed", None, false),
        (None, 0, 70, "Failed", Some("DeadlineExceeded"), false),
        (pressure, 0, 10, "Failed", Some("Evicted"), true),
        (limit, 0, 10, "Failed", Some("Evicted"), false),
        (shutdown, TERMINATED, 10, "Failed", Some("Terminated"), true),
    ] {
        let main = Ended {
            code,
            to: exited,
            ..SUCCEEDED
        };
        let mut observed = with(ready(), "main", vec![main.attempt()]);
        observed.termination = cause.map(|cause| Termination {
            cause,
            message: "why".into(),
            grace: 2,
        });
        // While the sidecar runs, the phase stays Running, and the next step stops the sidecar.
        let observed = with(observed, "side", vec![running(1)]);
        let mut reported = pod.clone();
        reported.status = Some(status(&pod, &observed, None, at(80)));
        assert_eq!(caravel_pod::status::phase(&reported), "Running");
        assert_eq!(Termination::in_status(&reported), observed.termination);
        assert!(shown(&plan(&pod, &observed, at(80))).starts_with("stop id1"));

        // Once the sidecar has exited, the phase becomes final.
        let sidecar = Ended {
            restarts: 1,
            to: 80,
            ..SUCCEEDED
        };
        let observed = with(observed, "side", vec![sidecar.attempt()]);
        let last = status(&pod, &observed, None, at(81));
        let is_target = last
            .conditions
            .iter()
            .flatten()
            .any(|condition| condition.type_ == "DisruptionTarget");
        assert_eq!(
            (last.phase.as_deref(), last.reason.as_deref(), is_target),
            (Some(phase), reason, disrupted)
        );
    }
}

#[test]
fn a_pod_suspended_for_a_reboot_stops_its_containers_and_starts_none() {
    let stopped = Ended {
        code: TERMINATED,
        ..SUCCEEDED
    };
    for (attempt, steps) in [
        (running(0), "stop id0 7s (Stopping container main)"),
        (stopped.attempt(), ""),
    ] {
        let mut observed = with(ready(), "main", vec![attempt]);
        // The containers have 7 s to stop.
        observed.suspended = Some(7);
        assert_eq!(shown(&plan(&one("Always"), &observed, at(2))), steps);
        assert_eq!(
            status(&one("Always"), &observed, None, at(2))
                .phase
                .unwrap(),
            "Running"
        );
    }
}

#[test]
fn a_clock_that_is_behind_after_a_reboot_does_not_delay_the_restart() {
    let stopped = Ended {
        restarts: 4,
        consecutive_restarts: 4,
        code: TERMINATED,
        from: 0,
        to: 3,
    };
    let before = with(ready(), "main", vec![stopped.attempt()]);
    let has_records = true;
    let (pod, observed) = rebooted(one("Always"), &before, has_records);
    // The clock is a day behind, so the exit seems to be in the future.
    assert_eq!(shown(&plan(&pod, &observed, at(-86_400))), "start main 5/1");
}

#[test]
fn a_huge_grace_period_is_capped() {
    let observed = with(ready(), "main", vec![running(0)]);
    // The cap is `i32::MAX` seconds.
    let steps = plan(&deleted(one("Always"), i64::MAX), &observed, at(1));
    assert_eq!(
        shown(&steps),
        "stop id0 2147483647s (Stopping container main)"
    );
}

#[test]
fn a_pod_stays_initialized_while_its_init_containers_run_again() {
    let before = with(ready(), "init", vec![SUCCEEDED.attempt()]);
    let before = with(before, "main", vec![running(3)]);
    let has_records = true;
    let (mut pod, observed) = rebooted(with_init("Always"), &before, has_records);
    pod.status = Some(status(&pod, &observed, None, at(10)));
    let initialized = caravel_pod::status::condition(&pod, "Initialized").unwrap();
    assert_eq!(initialized.status, "True");
    assert_eq!(shown(&plan(&pod, &observed, at(10))), "start init 1/1");
}
