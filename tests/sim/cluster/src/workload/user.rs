//! Turns the operations of the simulated users into the requests that kubectl would send. The users
//! read the simulation's copy of the committed objects, and not the API. An `app` is a group of
//! manifests in `apps.yaml` that have the same name.
//!
//! Some operations, such as deleting a pod, would look like a controller's bug to the invariant
//! checks. These operations are also recorded in the simulation's `State`, which the checks read.

use std::time::Duration;

use http::Method;
use rand::seq::IteratorRandom as _;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::cluster::world::State;
use crate::invariants::objects::{NAMESPACE, Object, Objects, items};
use crate::node;
use crate::story::Operation;
use crate::story::script::{Write, kind_and_name};
use crate::workload::apps::{self, BROKEN_IMAGE, TAINT};
use crate::workload::client::{Client, Request};

/// A pod quota that no run reaches.
const AMPLE_PODS: i64 = 500;

pub async fn send_all(client: &mut Client, requests: Vec<Request>) {
    for request in requests {
        client.send(request).await;
    }
}

/// Sends a write that a saved test scenario lists explicitly. A patch or a deletion names its
/// target object in the field `patch` or `delete`.
///
/// # Panics
///
/// Panics if the API refuses the write.
pub async fn write(mut client: Client, write: Write) {
    let request_to = |method, target: &str, body| {
        let (kind, name) = kind_and_name(target);
        // If the write is to a status, tell the checks that the test wrote it, and not the node.
        if let Some(object_name) = name.strip_suffix("/status") {
            let mut state = client.world.lock();
            state.forged_statuses.insert(object_name.to_owned());
        }
        Request::new(method, kind, name, body)
    };
    let request = match &write {
        Write::Create { create } => Request::create(&apps::complete(create.clone())),
        Write::Patch { patch, with } => request_to(Method::PATCH, patch, with.clone()),
        Write::Delete { delete } => request_to(
            Method::DELETE,
            delete,
            json!({ "propagationPolicy": "Foreground" }),
        ),
    };
    let status = client.send(request).await;
    assert!(status.is_success(), "{write:?}: {status}");
}

/// Performs `operation`. An operation that has a duration is undone after that time.
pub async fn perform(mut client: Client, operation: Operation) {
    let requests = begin(&operation, &mut client.world.lock());
    send_all(&mut client, requests).await;
    let undo = match operation {
        Operation::Suspend { app, seconds } => {
            sleep(Duration::from_secs(seconds)).await;
            vec![suspend(apps::workload(&app), false)]
        }
        Operation::OptOut { app, seconds } => {
            sleep(Duration::from_secs(seconds)).await;
            set_fencing(&client.world.lock().objects, &app, true)
        }
        Operation::Drain { node, seconds } => {
            let node = node::name(node);
            _ = timeout(Duration::from_secs(seconds), evict_all(&mut client, &node)).await;
            vec![cordon(&node, false)]
        }
        Operation::Taint { node, seconds } => {
            sleep(Duration::from_secs(seconds)).await;
            let untaint = taint(&client.world.lock().objects, &node::name(node), false);
            Vec::from_iter(untaint)
        }
        _ => Vec::new(),
    };
    send_all(&mut client, undo).await;
}

/// Returns the requests that begin `operation`, and records in `state` what the checks must know.
fn begin(operation: &Operation, state: &mut State) -> Vec<Request> {
    let objects = &state.objects;
    match operation {
        Operation::Create { app } => create(objects, app),
        Operation::Delete { app, propagation } => delete(objects, app, propagation),
        Operation::Scale { app, replicas } => vec![patch_spec(
            apps::workload(app),
            json!({ "replicas": replicas }),
        )],
        Operation::RollOut { app, image } => vec![set_image(apps::workload(app), image)],
        Operation::Suspend { app, .. } => vec![suspend(apps::workload(app), true)],
        Operation::DeletePod { app } => {
            let active = objects.of_app("Pod", app).filter(|pod| pod.is_active());
            let Some(pod) = active.choose(&mut rand::rng()) else {
                return Vec::new();
            };
            // Record that a user, and not a controller, deletes this pod.
            state.deleters.insert(pod.uid().into(), "user".into());
            vec![Request::delete(pod, "Background")]
        }
        Operation::Protect { app } => {
            let finished = objects.of_app("Job", app).filter(|job| job.is_finished());
            finished.map(|job| protect(job, true)).collect()
        }
        Operation::OptOut { app, .. } => {
            let pods = objects.of_app("Pod", app);
            state.opted_out.extend(pods.map(|pod| pod.uid().to_owned()));
            set_fencing(objects, app, false)
        }
        Operation::Load { pods } => {
            state.needed_pods = *pods;
            Vec::new()
        }
        Operation::Quota { pods } => [create(objects, "quota"), vec![quota(*pods)]].concat(),
        Operation::Drain { node, .. } => vec![cordon(&node::name(*node), true)],
        Operation::Taint { node, .. } => Vec::from_iter(taint(objects, &node::name(*node), true)),
    }
}

/// Returns a request that undoes a user's change to `object`, if that change would keep even a
/// correct cluster from converging.
pub fn repair(objects: &Objects, object: &Object) -> Option<Request> {
    let spec = &object["spec"];
    match object.kind() {
        _ if spec["paused"] == true || spec["suspend"] == true => Some(suspend(object, false)),
        "Deployment" | "DaemonSet" | "StatefulSet"
            if spec["template"]["spec"]["containers"][0]["image"] == BROKEN_IMAGE =>
        {
            Some(set_image(object, "v1"))
        }
        "ResourceQuota" if spec["hard"]["pods"] != AMPLE_PODS.to_string().as_str() => {
            Some(quota(AMPLE_PODS))
        }
        "Node" if spec["unschedulable"] == true => Some(cordon(object.name(), false)),
        "Node" => taint(objects, object.name(), false),
        _ => None,
    }
}

/// Returns requests that stop the two legitimate sources of endless writes: CronJobs, and the
/// retries of Job deletions that an admission policy refuses.
pub fn stop_schedules(objects: &Objects) -> Vec<Request> {
    let scheduled = objects
        .list("CronJob")
        .filter(|cron| cron["spec"]["suspend"] != true);
    let protected = objects
        .list("Job")
        .filter(|job| job["metadata"]["labels"]["protected"].is_string());
    let releases = protected.map(|job| protect(job, false));
    scheduled
        .map(|cron| suspend(cron, true))
        .chain(releases)
        .collect()
}

pub fn create(objects: &Objects, app: &str) -> Vec<Request> {
    let missing = apps::manifests(app).filter(|wanted| objects.get(wanted.kind(), app).is_none());
    missing.map(Request::create).collect()
}

/// Deletes an application's objects. Its PersistentVolumeClaims are kept, just as `helm uninstall`
/// keeps the claims of a StatefulSet.
pub fn delete(objects: &Objects, app: &str, propagation: &str) -> Vec<Request> {
    apps::manifests(app)
        .filter_map(|manifest| objects.get(manifest.kind(), app))
        .filter(|object| object.kind() != "PersistentVolumeClaim")
        .map(|object| match object.kind() {
            // Never orphan a Service's EndpointSlices, because nothing would adopt them.
            "Service" => Request::delete(object, "Background"),
            _ => Request::delete(object, propagation),
        })
        .collect()
}

fn suspend(workload: &Object, on: bool) -> Request {
    let field = if workload.kind() == "Deployment" {
        "paused"
    } else {
        "suspend"
    };
    patch_spec(workload, json!({ field: on }))
}

/// Sets or removes the label `protected`. An admission policy refuses the deletion of a Job that
/// has it.
fn protect(job: &Object, on: bool) -> Request {
    let labels = json!({ "protected": on.then_some("true") });
    Request::patch(
        "Job",
        job.name(),
        json!({ "metadata": { "labels": labels } }),
    )
}

/// Opts the application's pods in to or out of fencing, which stops a pod if its node cannot renew
/// its Lease.
fn set_fencing(objects: &Objects, app: &str, on: bool) -> Vec<Request> {
    let patch = |pod: &Object| {
        let annotations = json!({ apps::FENCING: on.then_some("lease") });
        // The resourceVersion keeps a delayed request from patching a newer pod of the same name.
        let version = &pod["metadata"]["resourceVersion"];
        let metadata = json!({ "resourceVersion": version, "annotations": annotations });
        Request::patch("Pod", pod.name(), json!({ "metadata": metadata }))
    };
    // The API does not let a bound pod opt in before its node has reported it.
    let may_change = |pod: &&Object| {
        !on || pod["spec"]["nodeName"].is_null() || pod["status"]["startTime"].is_string()
    };
    let pods = objects.of_app("Pod", app);
    pods.filter(may_change).map(patch).collect()
}

fn patch_spec(object: &Object, spec: Value) -> Request {
    Request::patch(object.kind(), object.name(), json!({ "spec": spec }))
}

fn set_image(workload: &Object, image: &str) -> Request {
    let pod = json!({ "containers": [{ "name": "main", "image": image }] });
    patch_spec(workload, json!({ "template": { "spec": pod } }))
}

fn quota(pods: i64) -> Request {
    let spec = json!({ "hard": { "pods": pods.to_string() } });
    Request::patch("ResourceQuota", "quota", json!({ "spec": spec }))
}

fn cordon(node: &str, on: bool) -> Request {
    Request::patch("Node", node, json!({ "spec": { "unschedulable": on } }))
}

/// Adds or removes `TAINT`, the taint that the simulated users set. Returns `None` if there is
/// nothing to change.
fn taint(objects: &Objects, node: &str, on: bool) -> Option<Request> {
    let node = objects.get("Node", node)?;
    let (own, mut taints): (Vec<_>, Vec<_>) = items(&node["spec"]["taints"])
        .cloned()
        .partition(|taint| taint["key"] == TAINT);
    let is_tainted = !own.is_empty();
    if is_tainted == on {
        return None;
    }
    if on {
        taints.push(json!({ "key": TAINT, "effect": "NoExecute" }));
    }
    let metadata = json!({ "resourceVersion": node["metadata"]["resourceVersion"] });
    let patch = json!({ "metadata": metadata, "spec": { "taints": taints } });
    Some(Request::patch("Node", node.name(), patch))
}

/// Evicts the node's pods concurrently, and retries forever.
async fn evict_all(client: &mut Client, node: &str) {
    loop {
        let pods = Vec::from_iter(client.world.lock().objects.list("Pod").cloned());
        let evictions = pods
            .iter()
            .filter(|pod| {
                pod.node() == node && pod.is_active() && pod.owner()["kind"] != "DaemonSet"
            })
            .map(|pod| {
                let metadata = json!({ "name": pod.name(), "namespace": NAMESPACE });
                let eviction =
                    json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": metadata });
                let request = Request::new(
                    Method::POST,
                    "Pod",
                    &format!("{}/eviction", pod.name()),
                    eviction,
                );
                let mut client = client.clone();
                async move { client.send(request).await }
            });
        futures::future::join_all(evictions).await;
        sleep(Duration::from_secs(5)).await;
    }
}
