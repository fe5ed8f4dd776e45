//! Tests of the status that is computed from a pod's observed state. Times are in seconds.
//!
//! `one(policy)` is a pod with the single container `main`. `ready()` is the state of a pod whose
//! setup is complete, and `with` adds the runs of one container to it. A run is `running(restarts)`
//! or `ended(restarts, consecutive restarts, exit code, start, end)`.
//!
//! A status is shown as `PHASE | CONTAINERS | CONDITIONS THAT ARE NOT TRUE`. A container is `NAME
//! STATE last LAST_STATE xRESTARTS`, followed by `ready` if the container is ready.

use super::*;

#[test]
fn statuses() {
    let init = || {
        pod(
            json!({"initContainers": [{"name": "init", "image": "a:1"}], "containers": [{"name": "main", "image": "a:1"}]}),
        )
    };
    let failed_pull = {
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
    };
    let unready = {
        let mut observed = with(ready(), "main", vec![running(0)]);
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
    let not_ready = "Ready ContainersNotReady containers with unready status: [main]; ContainersReady ContainersNotReady containers with unready status: [main]";
    for (case, pod, observed, now, want) in [
        ("new", one("Always"), Observed::default(), 0, format!("Pending | main ContainerCreating last - x0 | PodReadyToStartContainers; {not_ready}")),
        ("without its volumes", one("Always"), Observed { volumes: Stage::InProgress, ..ready() }, 0, format!("Pending | main ContainerCreating last - x0 | PodReadyToStartContainers; {not_ready}")),
        ("running", one("Always"), with(ready(), "main", vec![running(0)]), 0, "Running | main Running last - x0 ready | ".into()),
        ("unready", one("Always"), unready, 0, format!("Running | main Running last - x0 | {not_ready}")),
        ("waiting for init", init(), with(ready(), "init", vec![running(0)]), 0, format!("Pending | init Running last - x0; main PodInitializing last - x0 | Initialized ContainersNotInitialized containers with incomplete status: [init]; {not_ready}")),
        ("after init", init(), with(with(ready(), "init", vec![ended(0, 0, 0, 0, 1)]), "main", vec![running(0)]), 2, "Running | init Completed:0 last - x0 ready; main Running last - x0 ready | ".into()),
        ("a failed pull", one("Always"), failed_pull.clone(), 1, format!("Pending | main ErrImagePull(refused) last - x0 | {not_ready}")),
        ("a failed pull that backs off", one("Always"), failed_pull, 4, format!("Pending | main ImagePullBackOff(Back-off pulling image \"volume:1\": ErrImagePull: refused) last - x0 | {not_ready}")),
        ("crashed once", one("Always"), with(ready(), "main", vec![ended(0, 0, 5, 0, 1)]), 1, format!("Running | main Error:5 last - x0 | {not_ready}")),
        ("backing off", one("Always"), with(ready(), "main", vec![ended(0, 0, 5, 0, 1), ended(1, 1, 5, 2, 3)]), 4, format!("Running | main CrashLoopBackOff(back-off 10s restarting failed container=main pod=p_n(u)) last Error:5 x1 | {not_ready}")),
        ("restarted", one("Always"), with(ready(), "main", vec![ended(0, 0, 137, 0, 1), running(1)]), 4, "Running | main Running last OOMKilled:137 x1 ready | ".into()),
        ("succeeded", one("Never"), with(ready(), "main", vec![ended(0, 0, 0, 0, 1)]), 4, "Succeeded | main Completed:0 last - x0 | Ready PodCompleted; ContainersReady PodCompleted".into()),
        ("failed", one("Never"), with(ready(), "main", vec![ended(0, 0, 3, 0, 1)]), 4, "Failed | main Error:3 last - x0 | Ready PodFailed; ContainersReady PodFailed".into()),
    ] {
        assert_eq!(status_summary(&pod, &observed, now), want, "{case}");
    }
}

#[test]
fn an_unchanged_condition_keeps_its_transition_time() {
    let pod = one("Always");
    let first = status(&pod, &Observed::default(), None, at(0));
    let second = status(
        &pod,
        &with(ready(), "main", vec![running(0)]),
        Some(&first),
        at(5),
    );
    let time = |status: &k8s_openapi::api::core::v1::PodStatus, kind: &str| {
        status
            .conditions
            .iter()
            .flatten()
            .find(|c| c.type_ == kind)
            .unwrap()
            .last_transition_time
            .clone()
            .unwrap()
            .0
    };
    assert_eq!(time(&second, "Initialized"), at(0));
    assert_eq!(time(&second, "Ready"), at(5));
    assert_eq!(second.start_time, first.start_time);
}
