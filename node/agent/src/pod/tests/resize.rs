//! Tests of in-place resize.
//!
//! The pod's observed state includes the values that its cgroups enforce. An `Attempt` is one run
//! of a container: `running(0)` is a first run with the ID `id0`, and `ended(0, 0, 0, 0, 5)` is a
//! first run that exited with 0 after five seconds. `plan` returns the pod's next steps, and
//! `shown` formats them. A start is shown as `start CONTAINER RESTARTS/CONSECUTIVE_RESTARTS`.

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

/// The observed state of a container that started with one CPU and 1Gi of memory.
fn started(attempt: Attempt) -> Observed {
    let spec = sized("1", "1Gi").spec.unwrap();
    let mut observed = with(ready(), "main", vec![attempt]);
    // `qos::pod` computes the settings of the pod's cgroup.
    observed.resize.pod = Some(qos::pod(&spec));
    let resources = spec.containers[0].resources.clone().unwrap();
    observed.resize.containers.insert("id0".into(), resources);
    observed
}

#[test]
fn a_resize_restarts_only_where_the_policy_says_so() {
    let steps = |pod: &Pod, observed: &Observed| shown(&plan(pod, observed, at(9)));
    let observed = started(running(0));
    assert_eq!(steps(&sized("1000m", "1Gi"), &observed), "");
    assert_eq!(steps(&sized("2", "1Gi"), &observed), "resize");
    let larger = sized("1", "2Gi");
    assert_eq!(
        steps(&larger, &observed),
        "stop id0 30s (Container main resize requires restart)"
    );
    // Once the container has stopped, the pod's cgroup is resized, and then the container starts.
    let mut stopped = started(Attempt {
        must_restart: true,
        ..ended(0, 0, 0, 0, 5)
    });
    assert_eq!(steps(&larger, &stopped), "resize");
    stopped.resize.pod = larger.spec.as_ref().map(qos::pod);
    assert_eq!(steps(&larger, &stopped), "start main 1/1");
}

#[test]
fn the_status_distinguishes_allocated_from_actual_resources() {
    let mut observed = started(running(0));
    observed.resize.pending = Some(Pending::deferred("no room".into()));
    let status = json!(status(&sized("2", "1Gi"), &observed, None, at(9)));
    let container = &status["containerStatuses"][0];
    assert_eq!(container["allocatedResources"]["cpu"], "2");
    assert_eq!(status["allocatedResources"]["cpu"], "2");
    assert_eq!(container["resources"]["requests"]["cpu"], "1");
    let conditions = &status["conditions"];
    assert_eq!(conditions[5]["reason"], "Deferred");
    assert_eq!(conditions[6]["type"], "PodResizeInProgress");
}

#[test]
fn a_container_without_a_limit_inherits_the_pod_level_limit() {
    let limited = |cpu: &str| {
        let mut pod = sized("1", "1Gi");
        pod.spec.as_mut().unwrap().resources =
            serde_json::from_value(json!({"limits": {"cpu": cpu}})).unwrap();
        pod
    };
    let spec = limited("2").spec.unwrap();
    let mut observed = started(running(0));
    let change = crate::pod::resize::change(&spec, &observed);
    let container = &change.containers[0].1;
    assert_eq!(qos::container(container).cpu_quota, Some(200_000));
    // Record the change as applied.
    observed
        .resize
        .containers
        .insert("id0".into(), container.resources.clone().unwrap());
    (observed.resize.pod, observed.resize.pod_level) = (Some(change.to), change.pod_level);
    assert_eq!(shown(&plan(&limited("2"), &observed, at(9))), "");
    assert_eq!(shown(&plan(&limited("3"), &observed, at(9))), "resize");
    // The status does not show the inherited CPU limit.
    let status = json!(status(&limited("2"), &observed, None, at(9)));
    assert_eq!(
        status["containerStatuses"][0]["resources"]["limits"],
        json!({"memory": "1Gi"})
    );
}
