//! Tests what survives a restart of the daemon, and which back-offs a changed pod spec resets.
//!
//! Each test compares the steps that are planned for a pod as text, with times in seconds. In
//! `start main 5/1`, the container `main` starts with 5 restarts in total, of which 1 in a row.
//!
//! An `Attempt` is one run of that container. `running(n)` is the attempt after `n` restarts, with
//! the ID `id{n}`. `one(policy)` is a pod with that restart policy.

use std::path::Path;

use super::*;
use crate::pod::checkpoint::{Checkpoint, Stopping, restore};
use crate::pod::plan::backoff::reset_for_changed_containers;
use crate::pod::plan::kill::for_hook;

/// Returns the steps that a restarted daemon plans after the container's `last` run. `directory`
/// holds the *checkpoints*: files that record a postStart hook or a stop that is in progress.
fn planned(directory: &Path, pod: &Pod, last: Attempt, now: i64) -> String {
    let mut observed = with(ready(), "main", vec![last]);
    restore(directory, &mut observed, at(now));
    shown(&plan(pod, &observed, at(now)))
}

/// The container's first attempt, which succeeded at second 1.
fn succeeded() -> Attempt {
    let (restart_count, consecutive_restarts, exit_code) = (0, 0, 0);
    let (start, end) = (0, 1);
    ended(restart_count, consecutive_restarts, exit_code, start, end)
}

/// The container's fifth attempt in a row, which was killed for lack of memory at second 1.
fn fifth_crash() -> Attempt {
    let (restart_count, consecutive_restarts, exit_code) = (4, 4, 137);
    let (start, end) = (0, 1);
    ended(restart_count, consecutive_restarts, exit_code, start, end)
}

fn checkpoint_in(directory: &Path) -> Checkpoint {
    std::fs::create_dir_all(directory.join("containers/main")).unwrap();
    Checkpoint::new(directory, "main", "id0")
}

#[test]
fn a_restarted_daemon_finishes_an_interrupted_stop() {
    let job = one("OnFailure");
    let deleted_pod = deleted(one("Always"), 30);
    // A stop of `id0` with a grace period of 30 s began at time 0. `restarts` is whether that stop
    // was meant to restart the container. An expected `stop` shows the remaining grace period,
    // which is at least 2 s.
    for (pod, restarts, last, now, expected) in [
        // An exit code of 0 finishes the Job's pod, unless the stop was meant to restart it.
        (&job, true, succeeded(), 5, "start main 1/1"),
        (&job, false, succeeded(), 5, "clean up"),
        (&job, true, running(0), 10, "stop id0 20s (unhealthy)"),
        (&job, true, running(0), 99, "stop id0 2s (unhealthy)"),
        // The clock was set back, which does not extend the grace period.
        (&job, true, running(0), -99, "stop id0 30s (unhealthy)"),
        // The checkpoint is about an earlier attempt, so nothing is planned.
        (&job, true, running(1), 10, ""),
        (
            &deleted_pod,
            false,
            running(0),
            10,
            "stop id0 20s (Stopping container main)",
        ),
    ] {
        let directory = tempfile::tempdir().unwrap();
        checkpoint_in(directory.path()).begin_stop(&Stopping {
            since: at(0),
            grace: 30,
            message: "unhealthy".into(),
            restarts,
            fails_pod: false,
        });
        assert_eq!(planned(directory.path(), pod, last, now), expected);
    }
}

#[test]
fn a_container_that_exits_with_0_when_the_node_stops_it_has_not_completed() {
    let (bare, fine) = (one("Never"), "Succeeded Completed");
    let mut of_job = one("OnFailure");
    let owners = json!([{"apiVersion": "batch/v1", "kind": "Job", "name": "j", "uid": "j"}]);
    of_job.metadata.owner_references = serde_json::from_value(owners).unwrap();
    let mut preempted = deleted(bare.clone(), 30);
    let disrupted = json!({"conditions": [{"type": "DisruptionTarget", "status": "True"}]});
    preempted.status = serde_json::from_value(disrupted).unwrap();
    for (pod, event, expected) in [
        (&of_job, "shutdown", "Failed Interrupted"),
        (&bare, "shutdown", "Failed Interrupted"),
        (&bare, "suspension", "Failed Interrupted"),
        (&bare, "kill", "Failed Interrupted"),
        (&preempted, "", "Failed Interrupted"),
        (&deleted(of_job.clone(), 30), "", "Failed Interrupted"),
        // The container runs again.
        (&of_job, "kill", "Running"),
        (&of_job, "suspension", "Running"),
        // No work is lost, or the user wanted the pod gone.
        (&one("Always"), "shutdown", fine),
        (&deleted(bare.clone(), 30), "", fine),
    ] {
        let mut observed = with(ready(), "main", vec![running(0)]);
        match event {
            "shutdown" => {
                let shutdown = json!({"cause": "Shutdown", "message": "", "grace": 30});
                observed.termination = serde_json::from_value(shutdown).unwrap();
            }
            "suspension" => observed.suspended = Some(30),
            "kill" => drop(observed.kill_requests.insert("id0".into(), for_hook())),
            _ => {}
        }
        let Some(Step::Stop(stop)) = plan(pod, &observed, at(0)).pop() else {
            panic!("{event} stops nothing");
        };
        // The daemon restarts between the stop and the exit.
        let directory = tempfile::tempdir().unwrap();
        checkpoint_in(directory.path()).begin_stop(&Stopping {
            since: at(0),
            grace: stop.grace,
            message: stop.message,
            restarts: stop.restarts,
            fails_pod: stop.fails_pod,
        });
        let mut observed = with(observed, "main", vec![succeeded()]);
        restore(directory.path(), &mut observed, at(1));
        let new = status(pod, &observed, None, at(1));
        let state = new.container_statuses.unwrap().remove(0).state.unwrap();
        let reason = state.terminated.and_then(|end| end.reason);
        let (phase, reason) = (new.phase.unwrap(), reason.unwrap_or_default());
        assert_eq!(format!("{phase} {reason}").trim(), expected, "{event}");
    }
}

#[test]
fn a_restarted_daemon_repeats_only_an_interrupted_hook() {
    let directory = tempfile::tempdir().unwrap();
    let steps = |last| planned(directory.path(), &one("Never"), last, 5);
    let checkpoint = checkpoint_in(directory.path());
    assert_eq!(steps(running(0)), "", "no checkpoint, so no hook");
    checkpoint.begin_hook();
    assert_eq!(steps(running(0)), "hook main");
    assert_eq!(steps(succeeded()), "clean up");
    checkpoint.finish_hook();
    assert_eq!(steps(running(0)), "");
}

#[test]
fn the_first_checkpoint_format_still_opens() {
    let directory =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/upgrade/run-record/pod-directory");
    let id = "5f0c2a9be1d34c7788a6b0f1e2d3c4b5";
    let mut observed = with(
        ready(),
        "main",
        vec![Attempt {
            id: id.into(),
            ..running(2)
        }],
    );
    restore(
        &directory,
        &mut observed,
        "2026-12-26T01:00:15Z".parse().unwrap(),
    );
    assert!(observed.awaits_hook(id));
    assert!(observed.last("main").unwrap().must_restart);
    // The stored stop began at 01:00:05 with a grace period of 30 s, so 20 s are left.
    assert_eq!(observed.kill_requests[id].grace, Some(20));
}

#[test]
fn a_new_image_or_new_resources_reset_a_back_off() {
    let sized = |image: &str, memory: &str| {
        pod(
            json!({"containers": [{"name": "main", "image": image, "resources": {"limits": {"memory": memory}}}]}),
        )
    };
    let crashing = with(ready(), "main", vec![fifth_crash()]);
    let mut unpullable = ready();
    let failed = ImageState::Failed {
        image: "a:1".into(),
        reason: "ErrImagePull",
        message: String::new(),
        failures: 6,
        retry_at: at(300),
    };
    unpullable.images.insert("main".into(), failed);
    let old = sized("a:1", "1Gi").spec.unwrap();
    for (observed, image, memory, expected) in [
        // The spec is unchanged, so the back-off of 80 s after the crash still applies.
        (&crashing, "a:1", "1Gi", "backing off main, again at 81"),
        // A change ends the back-off. A new image must be pulled before the start.
        (&crashing, "a:1", "2Gi", "start main 5/1"),
        (&crashing, "b:2", "1Gi", "image main IfNotPresent"),
        // More memory does not help a failed pull, so that back-off stays.
        (&unpullable, "a:1", "2Gi", "again at 300"),
        (&unpullable, "b:2", "1Gi", "image main IfNotPresent"),
    ] {
        let new = sized(image, memory);
        let mut observed = observed.clone();
        reset_for_changed_containers(&old, new.spec.as_ref().unwrap(), &mut observed);
        assert_eq!(shown(&plan(&new, &observed, at(2))), expected);
    }
}

#[test]
fn a_sandbox_is_unused_if_all_runs_were_in_an_earlier_sandbox() {
    let finished = succeeded();
    let old = Attempt {
        is_from_old_sandbox: true,
        ..finished.clone()
    };
    for (attempts, expected) in [(vec![], true), (vec![old], true), (vec![finished], false)] {
        assert_eq!(
            with(ready(), "init", attempts).is_sandbox_unused(),
            expected
        );
    }
}
