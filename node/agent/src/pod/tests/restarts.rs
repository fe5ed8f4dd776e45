//! Tests of what survives a restart of the daemon, and of the back-offs that a changed pod spec resets.

use std::path::Path;

use super::*;
use crate::pod::backoff::forget_repaired;
use crate::pod::checkpoint::{Checkpoint, Stopping, restore};

fn planned(directory: &Path, pod: &Pod, last: Attempt, now: i64) -> String {
    let mut seen = with(ready(), "main", vec![last]);
    restore(directory, &mut seen, at(now));
    shown(&plan(pod, &seen, at(now)))
}

fn checkpoint(directory: &Path) -> Checkpoint {
    std::fs::create_dir_all(directory.join("containers/main")).unwrap();
    Checkpoint::new(directory, "main", "id0")
}

#[test]
fn a_new_daemon_finishes_a_stop() {
    let job = one("OnFailure");
    let gone = deleted(one("Always"), 30);
    let exited = ended(0, 0, 0, 0, 1);
    for (pod, restarts, last, now, expected) in [
        (&job, true, exited.clone(), 5, "start main 1/1"),
        (&job, false, exited, 5, "clean up"),
        (&job, true, running(0), 10, "stop id0 20s (unhealthy)"),
        (&job, true, running(0), 99, "stop id0 2s (unhealthy)"),
        (&job, true, running(0), -99, "stop id0 30s (unhealthy)"),
        (&job, true, running(1), 10, ""),
        (
            &gone,
            false,
            running(0),
            10,
            "stop id0 20s (Stopping container main)",
        ),
    ] {
        let directory = tempfile::tempdir().unwrap();
        checkpoint(directory.path()).begin_stop(&Stopping {
            since: at(0),
            grace: 30,
            message: "unhealthy".into(),
            restarts,
        });
        assert_eq!(planned(directory.path(), pod, last, now), expected);
    }
}

#[test]
fn a_new_daemon_repeats_only_a_hook_that_was_cut_short() {
    let directory = tempfile::tempdir().unwrap();
    let steps = |last| planned(directory.path(), &one("Never"), last, 5);
    let checkpoint = checkpoint(directory.path());
    assert_eq!(steps(running(0)), "", "started by an earlier release");
    checkpoint.begin_hook();
    assert_eq!(steps(running(0)), "hook main");
    assert_eq!(steps(ended(0, 0, 0, 0, 1)), "clean up");
    checkpoint.finish_hook();
    assert_eq!(steps(running(0)), "");
}

#[test]
fn the_first_checkpoint_format_still_opens() {
    let directory =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/upgrade/run-record/pod-directory");
    let id = "5f0c2a9be1d34c7788a6b0f1e2d3c4b5";
    let mut seen = with(
        ready(),
        "main",
        vec![Attempt {
            id: id.into(),
            ..running(2)
        }],
    );
    restore(
        &directory,
        &mut seen,
        "2026-12-26T01:00:15Z".parse().unwrap(),
    );
    assert!(seen.awaits_hook(id));
    assert!(seen.last("main").unwrap().must_restart);
    assert_eq!(seen.condemned[id].grace, Some(20));
}

#[test]
fn a_new_image_or_size_ends_a_back_off() {
    let sized = |image: &str, memory: &str| {
        pod(
            json!({"containers": [{"name": "main", "image": image, "resources": {"limits": {"memory": memory}}}]}),
        )
    };
    let crashing = with(ready(), "main", vec![ended(4, 4, 137, 0, 1)]);
    let mut unpullable = ready();
    let failed = ImageState::Failed {
        image: "a:1".into(),
        reason: "ErrImagePull",
        message: String::new(),
        failures: 6,
        again: at(300),
    };
    unpullable.images.insert("main".into(), failed);
    let old = sized("a:1", "1Gi").spec.unwrap();
    for (seen, image, memory, expected) in [
        (&crashing, "a:1", "1Gi", "backing off main, again at 81"),
        (&crashing, "a:1", "2Gi", "start main 5/1"),
        (&crashing, "b:2", "1Gi", "image main IfNotPresent"),
        (&unpullable, "a:1", "2Gi", "again at 300"),
        (&unpullable, "b:2", "1Gi", "image main IfNotPresent"),
    ] {
        let new = sized(image, memory);
        let mut seen = seen.clone();
        forget_repaired(&old, new.spec.as_ref().unwrap(), &mut seen);
        assert_eq!(shown(&plan(&new, &seen, at(2))), expected);
    }
}

#[test]
fn only_a_sandbox_without_containers_gets_new_files() {
    let finished = ended(0, 0, 0, 0, 1);
    let stale = Attempt {
        stale: true,
        ..finished.clone()
    };
    for (attempts, expected) in [(vec![], true), (vec![stale], true), (vec![finished], false)] {
        assert_eq!(
            with(ready(), "init", attempts).is_sandbox_unused(),
            expected
        );
    }
}
