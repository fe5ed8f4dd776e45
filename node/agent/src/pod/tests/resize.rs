//! Tests of in-place resize.
//!
//! Each test compares a pod's spec with its `Observed` state, which includes the values that its
//! cgroups enforce. The pod has one container, `main`.

use super::*;
use crate::admission::Pending;
use crate::container::qos;

/// Builds a pod with this CPU request and memory limit. Only a change of memory needs a restart.
fn sized(cpu: &str, memory: &str) -> Pod {
    pod(
        json!({"restartPolicy": "OnFailure", "containers": [{"name": "main", "image": "a:1",
        "resizePolicy": [{"resourceName": "memory", "restartPolicy": "RestartContainer"}],
        "resources": {"requests": {"cpu": cpu}, "limits": {"memory": memory}}}]}),
    )
}

/// The runtime's ID of the container's first run.
const FIRST_RUN_ID: &str = "id0";
/// The seconds from the container's start to the time at which the tests check the pod.
const NOW: i64 = 9;

fn first_run() -> Attempt {
    let restart_count = 0;
    running(restart_count)
}

fn first_run_stopped_for_restart() -> Attempt {
    let (restart_count, consecutive_restarts, exit_code) = (0, 0, 0);
    let (started_at, finished_at) = (0, 5);
    Attempt {
        must_restart: true,
        ..ended(
            restart_count,
            consecutive_restarts,
            exit_code,
            started_at,
            finished_at,
        )
    }
}

/// The pod's next steps as text, which is empty if there is nothing to do.
fn next_steps(pod: &Pod, observed: &Observed) -> String {
    shown(&plan(pod, observed, at(NOW)))
}

fn status_json(pod: &Pod, observed: &Observed) -> serde_json::Value {
    let previous_status = None;
    json!(status(pod, observed, previous_status, at(NOW)))
}

/// The observed state of a container that started with one CPU and 1Gi of memory.
fn started(attempt: Attempt) -> Observed {
    let spec = sized("1", "1Gi").spec.unwrap();
    let mut observed = with(ready(), "main", vec![attempt]);
    // `qos::pod` computes the settings of the pod's cgroup.
    observed.resize.pod_cgroup = Some(qos::pod(&spec));
    let resources = spec.containers[0].resources.clone().unwrap();
    observed
        .resize
        .containers
        .insert(FIRST_RUN_ID.into(), resources);
    observed
}

#[test]
fn a_resize_restarts_only_where_the_policy_says_so() {
    let observed = started(first_run());
    // `1000m` is the one CPU that the container already has.
    assert_eq!(next_steps(&sized("1000m", "1Gi"), &observed), "");
    assert_eq!(next_steps(&sized("2", "1Gi"), &observed), "resize");
    // More memory needs a restart, so the run is stopped, with the default grace period of 30 s.
    let larger = sized("1", "2Gi");
    assert_eq!(
        next_steps(&larger, &observed),
        "stop id0 30s (Container main resize requires restart)"
    );
    // Once the container has stopped, the pod's cgroup is resized, and then the container starts.
    let mut stopped = started(first_run_stopped_for_restart());
    assert_eq!(next_steps(&larger, &stopped), "resize");
    stopped.resize.pod_cgroup = larger.spec.as_ref().map(qos::pod);
    // The numbers are the restart count and the number of consecutive restarts.
    assert_eq!(next_steps(&larger, &stopped), "start main 1/1");
}

#[test]
fn the_status_distinguishes_allocated_from_actual_resources() {
    // Two CPUs are allocated but not yet applied, and a further resize has been deferred.
    let mut observed = started(first_run());
    observed.resize.pending = Some(Pending::deferred("no room".into()));
    let pod_status = status_json(&sized("2", "1Gi"), &observed);
    let container = &pod_status["containerStatuses"][0];
    assert_eq!(container["allocatedResources"]["cpu"], "2");
    assert_eq!(pod_status["allocatedResources"]["cpu"], "2");
    assert_eq!(container["resources"]["requests"]["cpu"], "1");
    // The two conditions of a resize follow the five that every pod has.
    let resize_pending = &pod_status["conditions"][5];
    let resize_in_progress = &pod_status["conditions"][6];
    assert_eq!(resize_pending["reason"], "Deferred");
    assert_eq!(resize_in_progress["type"], "PodResizeInProgress");
}

#[test]
fn a_container_without_a_limit_inherits_the_pod_level_limit() {
    let with_pod_limit = |cpu: &str| {
        let mut pod = sized("1", "1Gi");
        pod.spec.as_mut().unwrap().resources =
            serde_json::from_value(json!({"limits": {"cpu": cpu}})).unwrap();
        pod
    };
    let spec = with_pod_limit("2").spec.unwrap();
    let mut observed = started(first_run());
    let change = crate::pod::resize::plan_change(&spec, &observed);
    let (_id, container) = &change.containers[0];
    // Two CPUs are a quota of 200,000 microseconds in each period of 100,000.
    assert_eq!(qos::container(container).cpu_quota, Some(200_000));
    // Record the change as applied.
    let resources = container.resources.clone().unwrap();
    observed
        .resize
        .containers
        .insert(FIRST_RUN_ID.into(), resources);
    observed.resize.pod_cgroup = Some(change.to);
    observed.resize.pod_level = change.pod_level;
    assert_eq!(next_steps(&with_pod_limit("2"), &observed), "");
    assert_eq!(next_steps(&with_pod_limit("3"), &observed), "resize");
    // The status does not show the inherited CPU limit.
    let pod_status = status_json(&with_pod_limit("2"), &observed);
    assert_eq!(
        pod_status["containerStatuses"][0]["resources"]["limits"],
        json!({"memory": "1Gi"})
    );
}
