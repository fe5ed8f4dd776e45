//! The checks at the end of a simulated run: the state that the cluster must reach by itself once
//! the faults have stopped, and what may remain after users have deleted their objects.

use anyhow::{Context as _, bail, ensure};
use caravel_api::time;
use serde_json::Value;

use crate::cluster::world::State;
use crate::invariants::objects::{NAMESPACE, Object, Objects, count, items, number, text};
use crate::story::{INJECTED_MESSAGE, NODES};

/// Checks that all daemons are healthy, all test databases commit, and every object's status has
/// reached its spec.
pub fn check_converged(state: &State) -> anyhow::Result<()> {
    let nodes = count(state.objects.list("Node"));
    ensure!(nodes == NODES.cast_signed(), "there are {nodes} nodes");
    // A component is a supervised loop of a daemon, such as the scheduler. The only failure that a
    // component may have had is a panic that the simulation injected.
    for (host, statuses) in &state.running_daemons {
        for status in statuses.list() {
            let failure = status
                .last_failure
                .clone()
                .filter(|failure| !failure.contains(INJECTED_MESSAGE));
            if let Some(problem) = failure.or(status.problem()) {
                bail!("{} on {host:?} {problem}", status.name);
            }
        }
    }
    for (app, database) in &state.databases {
        ensure!(
            database.recent_commit_node().is_some(),
            "{app} does not commit"
        );
    }
    for object in state.objects.all() {
        let context = || format!("{} {}", object.kind(), object.name());
        check(state, object).with_context(context)?;
    }
    Ok(())
}

fn check(state: &State, object: &Object) -> anyhow::Result<()> {
    let (objects, spec, status) = (&state.objects, &object["spec"], &object["status"]);
    ensure!(!object.is_terminating(), "it is terminating");
    let has_converged = match object.kind() {
        "Node" => {
            ensure!(
                spec["taints"][0].is_null() && spec["podCIDR"].is_string(),
                "its spec is {spec}"
            );
            object.is_condition_true("Ready")
        }
        "Deployment" | "StatefulSet" => {
            let counts = [
                "replicas",
                "updatedReplicas",
                "readyReplicas",
                "availableReplicas",
            ];
            is_rolled_out(objects, object, number(&spec["replicas"]), counts)?
                && status["currentRevision"] == status["updateRevision"]
        }
        "DaemonSet" => {
            let counts = [
                "desiredNumberScheduled",
                "updatedNumberScheduled",
                "numberReady",
                "numberAvailable",
            ];
            is_rolled_out(objects, object, NODES.cast_signed(), counts)?
        }
        "Job" => object.is_finished() && objects.pods_of(object).all(Object::is_finished),
        "Pod" => {
            let runs = state.processes.running_in(object.uid()).next().is_some();
            let should_run = !object.is_finished();
            let has_finalizers = !object["metadata"]["finalizers"][0].is_null();
            !has_finalizers && runs == should_run
        }
        "CronJob" => {
            // RFC 3339 times in UTC can be compared as text.
            let a_minute_ago = time::rfc3339(time::after(time::now(), -60));
            *text(&status["lastScheduleTime"]) >= *a_minute_ago
        }
        "HorizontalPodAutoscaler" => {
            status["currentReplicas"] == state.needed_pods.max(1)
                && status["desiredReplicas"] == state.needed_pods.max(1)
        }
        // `serving` lists the ready pods with the same `app` label.
        "PodDisruptionBudget" => status["currentHealthy"] == count(objects.serving(object.app())),
        "ResourceQuota" => {
            let used = count(objects.list("Pod").filter(|pod| pod.is_active()));
            text(&status["used"]["pods"]).parse() == Ok(used)
        }
        "Service" => return routes_to_its_pods(objects, object),
        _ => true,
    };
    ensure!(has_converged, "its status is {status}");
    Ok(())
}

/// Fails unless `workload` has `wanted` pods that are ready and up to date. Returns whether the
/// workload's status says so too. `counts` names the status fields that must equal `wanted`.
fn is_rolled_out(
    objects: &Objects,
    workload: &Object,
    wanted: i64,
    counts: [&str; 4],
) -> anyhow::Result<bool> {
    let image = |pod: &Value| pod["spec"]["containers"][0]["image"].clone();
    let pods = || {
        objects
            .of_app("Pod", workload.app())
            .filter(|pod| pod.is_active())
    };
    let is_current =
        |pod: &&Object| pod.is_serving() && image(pod) == image(&workload["spec"]["template"]);
    let (active, current) = (count(pods()), count(pods().filter(is_current)));
    ensure!(
        (active, current) == (wanted, wanted),
        "it wants {wanted} pods and has {active}, of which {current} are ready and up to date"
    );
    let status = &workload["status"];
    Ok(
        status["observedGeneration"] == workload["metadata"]["generation"]
            && counts.iter().all(|field| number(&status[field]) == wanted),
    )
}

fn routes_to_its_pods(objects: &Objects, service: &Object) -> anyhow::Result<()> {
    let mut endpoints: Vec<&str> = objects
        .of_app("EndpointSlice", service.app())
        .flat_map(|slice| items(&slice["endpoints"]))
        .filter(|endpoint| endpoint["conditions"]["ready"] == true)
        .map(|endpoint| text(&endpoint["targetRef"]["name"]))
        .collect();
    endpoints.sort_unstable();
    let pods = Vec::from_iter(objects.serving(service.app()).map(Object::name));
    ensure!(
        endpoints == pods,
        "it routes to {endpoints:?}, but {pods:?} are ready"
    );
    Ok(())
}

/// Checks that garbage collection has removed the deleted applications. Only objects of the kinds
/// in `kept` may remain.
pub fn check_garbage_collected(state: &State) -> anyhow::Result<()> {
    let kept = [
        "Event",
        "ConfigMap",
        "ServiceAccount",
        "ResourceQuota",
        "PersistentVolumeClaim",
    ];
    ensure!(state.processes.running.is_empty(), "pods still run");
    for (node, machine) in &state.machines {
        let left = machine.pod_resources();
        ensure!(left.is_empty(), "node-{node} still has {left:?}");
    }
    check_no_object(state, |object| {
        object.namespace() == NAMESPACE && !kept.contains(&object.kind())
    })
}

/// Checks that the deleted namespace has left no objects, volumes or IPAddresses behind.
pub fn check_namespace_deleted(state: &State) -> anyhow::Result<()> {
    // The cluster cannot delete the directories of a machine whose Node was deleted.
    for (node, machine) in state
        .machines
        .iter()
        .filter(|(_, machine)| !machine.was_removed)
    {
        let left = machine.volumes(&state.volumes);
        ensure!(left.is_empty(), "node-{node} still has {left:?}");
    }
    check_no_object(state, |object| {
        [
            object.namespace(),
            object.name(),
            text(&object["spec"]["parentRef"]["namespace"]),
        ]
        .contains(&NAMESPACE)
            || ["PersistentVolume", "VolumeAttachment"].contains(&object.kind())
    })
}

fn check_no_object(state: &State, is_leaked: impl Fn(&&Object) -> bool) -> anyhow::Result<()> {
    match state.objects.all().find(is_leaked) {
        Some(object) => bail!(
            "{} {} remains: {}",
            object.kind(),
            object.name(),
            object["metadata"]
        ),
        None => Ok(()),
    }
}
