//! Tests the termination of pods and containers: the order of stops, restart rules, and the final
//! phase. `plan` returns a pod's next steps, and `status` computes its status.
//!
//! Times are in seconds. `ready()` is the observed state of a pod whose setup is complete, and
//! `with(state, name, runs)` adds the runs of one container to it.

use std::ops::Range;

use super::*;

// Exit codes.
const SUCCESS: i32 = 0;
const FAILURE: i32 = 1;
const KILLED: i32 = 137;
const TERMINATED: i32 = 143;

// Restart counts. The container ID of a run is `id` followed by its restart count.
const NO_RESTARTS: u32 = 0;
const ONE_RESTART: u32 = 1;

/// A container's first run, which has ended.
fn first_run(exit_code: i32, lifetime: Range<i64>) -> Attempt {
    ended(
        NO_RESTARTS,
        NO_RESTARTS,
        exit_code,
        lifetime.start,
        lifetime.end,
    )
}

/// A container's second run, which has ended. Its count of consecutive restarts is zero.
fn second_run(exit_code: i32, lifetime: Range<i64>) -> Attempt {
    ended(
        ONE_RESTART,
        NO_RESTARTS,
        exit_code,
        lifetime.start,
        lifetime.end,
    )
}

#[test]
fn a_sidecar_outlives_the_main_container_within_one_grace_period() {
    let side = json!({"name": "side", "image": "a:1", "restartPolicy": "Always"});
    let pod = deleted(
        pod(json!({"initContainers": [side], "containers": [{"name": "main", "image": "a:1"}]})),
        30,
    );
    // Each expected stop is the container, its grace period, and the IDs of the containers that
    // must exit first. The containers share the pod's 30 seconds, but each gets at least two.
    for (main, now, expected) in [
        (
            running(ONE_RESTART),
            0,
            "main in 30 s after [], side in 30 s after [id1]",
        ),
        (second_run(SUCCESS, 0..10), 10, "side in 20 s after []"),
        (second_run(KILLED, 0..30), 30, "side in 2 s after []"),
    ] {
        let mut observed = with(
            with(ready(), "side", vec![running(NO_RESTARTS)]),
            "main",
            vec![main],
        );
        // The pod began to terminate at time 0.
        observed.terminating_since = Some(at(0));
        let stops = plan(&pod, &observed, at(now)).into_iter().map(|step| {
            let Step::Stop(stop) = step else {
                panic!("{step:?}")
            };
            format!(
                "{} in {} s after [{}]",
                stop.container,
                stop.grace,
                stop.after.join(" ")
            )
        });
        assert_eq!(Vec::from_iter(stops).join(", "), expected);
    }
}

#[test]
fn a_containers_restart_rules_override_the_pods_policy() {
    let rule = json!({"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}});
    let pod = pod(
        json!({"containers": [{"name": "main", "restartPolicy": "Never", "restartPolicyRules": [rule]}]}),
    );
    for (code, phase) in [(42, "Running"), (FAILURE, "Failed"), (SUCCESS, "Succeeded")] {
        let observed = with(ready(), "main", vec![first_run(code, 0..1)]);
        assert_eq!(status(&pod, &observed, None, at(2)).phase.unwrap(), phase);
    }
}

#[test]
fn a_deleted_pod_with_an_unstarted_container_fails_once_nothing_runs() {
    let (main, side) = (json!({"name": "main"}), json!({"name": "side"}));
    let plain = json!({"containers": [main, side]});
    let with_init = json!({"initContainers": [{"name": "init"}], "containers": [side]});
    let (unknown, finished) = (Some("ContainerStatusUnknown"), first_run(SUCCESS, 0..1));
    // Columns: the pod's spec, its observed state, the phase after the deletion, and the
    // termination reason of the container `side`, which never started.
    for (spec, observed, phase, reason) in [
        // `side` gets a reason only once nothing runs, and the pod has failed.
        (&plain, ready(), "Failed", unknown),
        (
            &plain,
            with(ready(), "main", vec![running(NO_RESTARTS)]),
            "Pending",
            None,
        ),
        (
            &plain,
            with(ready(), "main", vec![finished]),
            "Failed",
            unknown,
        ),
        // `side` gets no reason if it was still waiting for an init container.
        (&with_init, ready(), "Failed", None),
        (
            &with_init,
            with(ready(), "init", vec![running(NO_RESTARTS)]),
            "Pending",
            None,
        ),
    ] {
        let before = status(&pod(spec.clone()), &observed, None, at(1));
        let after = status(
            &deleted(pod(spec.clone()), 30),
            &observed,
            Some(&before),
            at(2),
        );
        let side = after.container_statuses.unwrap().pop().unwrap();
        let side_reason = side.state.unwrap().terminated.and_then(|end| end.reason);
        assert_eq!(
            (after.phase.as_deref(), side_reason.as_deref()),
            (Some(phase), reason)
        );
    }
}

#[test]
fn restarting_all_containers_kills_the_others_and_initializes_again() {
    let rule =
        json!({"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [42]}});
    let pod = pod(
        json!({"restartPolicy": "Never", "initContainers": [{"name": "init"}],
        "containers": [{"name": "main", "restartPolicy": "Never", "restartPolicyRules": [rule]}, {"name": "side"}]}),
    );
    let first_init = first_run(SUCCESS, Range { start: 0, end: 0 });
    let (restarts, consecutive_restarts, start, end) = (1, 1, 12, 13);
    let second_init = ended(restarts, consecutive_restarts, SUCCESS, start, end);
    // Columns: the last run of `init`, the exit code of `main`, the run of `side`, and the expected
    // steps. The 0 in `stop side 0` is the grace period.
    for (init, code, side, expected) in [
        // The exit code does not match the rule, so nothing restarts.
        (&first_init, FAILURE, running(NO_RESTARTS), ""),
        // The next three rows are the stages of one restart. `main` exits at time 10, so `side` is
        // killed.
        (&first_init, 42, running(NO_RESTARTS), "stop side 0"),
        // `side` has exited, so `init` runs again.
        (&first_init, 42, first_run(KILLED, 0..11), "start init"),
        // `init` has finished again, so both main containers start.
        (
            &second_init,
            42,
            first_run(SUCCESS, 0..5),
            "start main,start side",
        ),
    ] {
        let observed = with(
            with(ready(), "init", vec![init.clone()]),
            "side",
            vec![side],
        );
        let mut observed = with(observed, "main", vec![first_run(code, 1..10)]);
        for name in ["init", "main", "side"] {
            observed.images.insert(name.into(), ImageState::Present);
        }
        // This call looks for an exit that matches the rule, and marks the runs that must restart.
        crate::pod::plan::restart_all::observe(&pod, &mut observed, at(14));
        let steps = plan(&pod, &observed, at(14))
            .into_iter()
            .filter_map(|step| match step {
                Step::Stop(stop) if stop.container == "side" && code == 42 => {
                    Some(format!("stop side {}", stop.grace))
                }
                Step::Start { container, .. } => Some(format!("start {container}")),
                _ => None,
            });
        assert_eq!(Vec::from_iter(steps).join(","), expected);
        assert_eq!(
            status(&pod, &observed, None, at(14)).phase.unwrap(),
            "Running"
        );
    }
}

#[test]
fn an_exit_restarts_all_containers_once_and_not_after_the_pod_has_finished() {
    let rule = json!({"action": "RestartAllContainers", "exitCodes": {"operator": "NotIn", "values": [0]}});
    let side = json!({"name": "side", "restartPolicy": "Always", "restartPolicyRules": [rule]});
    let pod = pod(
        json!({"restartPolicy": "Never", "initContainers": [side], "containers": [{"name": "main"}]}),
    );
    // The daemon restarts, and finds an old exit of the sidecar that matches the rule. That exit
    // must not kill the containers now. Columns: the runs of `side`, the run of `main`, the phase.
    for (side, main, phase) in [
        // The restart is complete: both containers have started since the exit.
        (
            vec![first_run(FAILURE, -9..-8), running(ONE_RESTART)],
            running(ONE_RESTART),
            "Running",
        ),
        // `main` finished at time 10, and with it the pod. The sidecar was stopped afterwards.
        (
            vec![first_run(TERMINATED, 0..11)],
            first_run(SUCCESS, 1..10),
            "Succeeded",
        ),
        // The sidecar's exit came first, so the restart killed `main`. The pod has not failed.
        (
            vec![first_run(FAILURE, 0..9)],
            first_run(KILLED, 1..10),
            "Running",
        ),
    ] {
        let mut observed = with(with(ready(), "side", side), "main", vec![main]);
        crate::pod::plan::restart_all::observe(&pod, &mut observed, at(12));
        assert!(!observed.is_restarting_all);
        assert_eq!(status(&pod, &observed, None, at(12)).phase.unwrap(), phase);
    }
}

#[test]
fn claims_are_unprepared_before_the_phase_is_final() {
    let pod = pod(json!({"restartPolicy": "Never", "containers": [{"name": "main"}]}));
    // The claims are ResourceClaims. The pod stays Running until their devices are released.
    for (has_prepared_claims, phase, step) in [
        (true, "Running", Step::Unprepare),
        (false, "Succeeded", Step::CleanUp),
    ] {
        let mut observed = with(ready(), "main", vec![first_run(SUCCESS, 0..1)]);
        (observed.has_prepared_claims, observed.is_status_written) = (has_prepared_claims, true);
        assert_eq!(status(&pod, &observed, None, at(2)).phase.unwrap(), phase);
        assert_eq!(plan(&pod, &observed, at(2)), [step]);
    }
}

#[test]
fn a_pod_that_fails_because_it_was_fenced_gets_the_disruption_target_condition() {
    // Fencing kills a pod when its node cannot renew its Lease. Under `Always` the killed container
    // will restart, so the pod does not fail and gets no condition.
    for (policy, is_stopped_by_fencing, expected) in [
        ("Never", true, true),
        ("Never", false, false),
        ("Always", true, false),
    ] {
        let mut observed = with(ready(), "main", vec![first_run(KILLED, 0..1)]);
        observed.is_stopped_by_fencing = is_stopped_by_fencing;
        let conditions = status(&one(policy), &observed, None, at(2))
            .conditions
            .unwrap();
        let is_target = conditions
            .iter()
            .any(|condition| condition.type_ == "DisruptionTarget");
        assert_eq!(is_target, expected, "{policy} {is_stopped_by_fencing}");
    }
}

#[test]
fn the_active_deadline_and_a_final_phase_do_not_depend_on_a_stale_watched_status() {
    let mut pod = pod(
        json!({"restartPolicy": "Never", "activeDeadlineSeconds": 10, "containers": [{"name": "main", "image": "a:1"}]}),
    );
    // The start time in the watched status must be ignored, because it may be that of an earlier
    // run, as in the mirror pod of a static pod.
    pod.status.get_or_insert_default().start_time = Some(caravel_api::time::time(at(-5)));
    let exceeded = Some("DeadlineExceeded");
    let late = || first_run(SUCCESS, 0..11);
    // The pod started at time 0, so its deadline is at time 10. Columns: the run of `main`, the
    // phase that the node last wrote, the current time, and the expected phase and reason.
    for (main, written, now, phase, reason) in [
        (running(NO_RESTARTS), "Running", 9, "Running", None),
        (running(NO_RESTARTS), "Running", 10, "Running", exceeded),
        (late(), "Running", 20, "Failed", exceeded),
        // A final phase that was written stays, although the deadline has passed.
        (late(), "Succeeded", 20, "Succeeded", None),
        // It also stays if the clock was set back to before the deadline.
        (late(), "Failed", 5, "Failed", None),
    ] {
        let mut observed = with(ready(), "main", vec![main]);
        observed.start_time = Some(at(0));
        observed.written_phase = Some(written.to_owned());
        let new = status(&pod, &observed, None, at(now));
        assert_eq!(
            (new.phase.as_deref(), new.reason.as_deref()),
            (Some(phase), reason),
            "{written} at {now}"
        );
    }
}
