//! One workload of each kind, the bounds that they must keep, and where they must end.
use super::cluster::Cluster;
use caravel_api::Kind;
use caravel_store::Snapshot;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

pub(super) const COMPLETIONS: i32 = 20;
/// The taint of a silent node.
pub(super) const FAILED: &str = "example.com/failed";
/// Also the number of nodes, and so of the DaemonSet's pods.
const REPLICAS: i32 = 4;
const SURGE: i32 = 1;
const PARALLELISM: usize = 3;

pub(super) async fn create(cluster: &Cluster) {
    let containers = json!([{ "name": "main", "image": "busybox" }]);
    let set = |name: &str, mut spec: Value| {
        spec["selector"] = json!({ "matchLabels": { "app": name } });
        spec["template"] = json!({ "metadata": { "labels": { "app": name } }, "spec": { "containers": containers } });
        json!({ "metadata": { "name": name }, "spec": spec })
    };
    let strategy = json!({ "rollingUpdate": { "maxSurge": SURGE, "maxUnavailable": 1 } });
    cluster
        .create::<Deployment>(set(
            "web",
            json!({ "replicas": REPLICAS, "strategy": strategy }),
        ))
        .await;
    cluster
        .create::<StatefulSet>(set(
            "db",
            json!({ "replicas": REPLICAS, "serviceName": "db" }),
        ))
        .await;
    cluster.create::<DaemonSet>(set("agent", json!({}))).await;
    // An evicted pod would make the Job back off for minutes of real time.
    let stay = json!([{ "key": FAILED, "operator": "Exists" }]);
    let pod = json!({ "containers": containers, "restartPolicy": "Never", "tolerations": stay });
    let job = json!({ "completions": COMPLETIONS, "parallelism": PARALLELISM, "template": { "spec": pod } });
    cluster
        .create::<Job>(json!({ "metadata": { "name": "work" }, "spec": job }))
        .await;
}

pub(super) fn exceeded(snapshot: &Snapshot) -> Option<String> {
    let sets = snapshot.all::<ReplicaSet>(None).map(Result::unwrap);
    let wanted: i32 = sets.filter_map(|set| set.spec.replicas).sum();
    if wanted > REPLICAS + SURGE {
        return Some(format!("the Deployment asks for {wanted} pods"));
    }
    let pods = snapshot.all::<Pod>(None).map(Result::unwrap);
    let working = pods
        .filter(|pod| {
            pod.metadata.generate_name.as_deref() == Some("work-")
                && caravel_pod::status::is_active(pod)
        })
        .count();
    (working > PARALLELISM).then(|| format!("the Job has {working} active pods"))
}

/// The status of a workload that is not yet where it must end.
pub(super) fn unsettled(snapshot: &Snapshot) -> Option<String> {
    let replicas = ["replicas", "updatedReplicas", "readyReplicas"];
    differs::<Deployment>(snapshot, &replicas, REPLICAS)
        .or_else(|| differs::<StatefulSet>(snapshot, &replicas, REPLICAS))
        .or_else(|| {
            differs::<DaemonSet>(
                snapshot,
                &["updatedNumberScheduled", "numberReady"],
                REPLICAS,
            )
        })
        .or_else(|| differs::<Job>(snapshot, &["succeeded"], COMPLETIONS))
}

fn differs<K: Kind>(snapshot: &Snapshot, counts: &[&str], wanted: i32) -> Option<String> {
    let object = caravel_codec::to_value(&*snapshot.all::<K>(None).next().unwrap().unwrap());
    let status = &object["status"];
    let stale = status
        .get("observedGeneration")
        .is_some_and(|seen| *seen != object["metadata"]["generation"]);
    (stale || counts.iter().any(|count| status[count] != wanted))
        .then(|| format!("{} {status}", object["kind"]))
}
