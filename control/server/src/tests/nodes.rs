//! Nodes that start, complete and stop pods at once. A silent one reports nothing, and its pods run on.
use super::cluster::Cluster;
use caravel_api::{Kind, time};
use caravel_apiserver::DeleteOptions;
use caravel_pod::status::phase;
use futures::FutureExt as _;
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

pub(super) const NODES: [&str; 4] = ["a", "b", "c", "d"];

#[derive(Default)]
pub(super) struct Nodes {
    pub silent: BTreeSet<&'static str>,
    /// How many pods of the Job ran to their end.
    pub completed: i32,
    /// The uid of each pod name that has processes.
    running: BTreeMap<String, Option<String>>,
}

impl Nodes {
    pub(super) async fn register(cluster: &Cluster) -> Self {
        for name in NODES {
            cluster
                .create::<Node>(json!({ "metadata": { "name": name } }))
                .await;
            let room = json!({ "cpu": "4", "memory": "4Gi", "pods": "110" });
            let ready = json!({ "type": "Ready", "status": "True" });
            let status = json!({ "capacity": room, "allocatable": room, "conditions": [ready] });
            cluster
                .merge::<Node>(name, "status", json!({ "status": status }))
                .await;
        }
        Self::default()
    }

    pub(super) async fn heal(&mut self, cluster: &Cluster, node: &str) {
        if self.silent.remove(node) {
            cluster
                .merge::<Node>(node, "", json!({ "spec": { "taints": null } }))
                .await;
        }
    }

    pub(super) async fn step(&mut self, cluster: &Cluster) {
        let snapshot = cluster.store.snapshot();
        for pod in snapshot.all::<Pod>(None).map(Result::unwrap) {
            let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
            if node.is_some_and(|node| !self.silent.contains(node)) {
                self.advance(cluster, &pod).await;
            }
        }
    }

    async fn advance(&mut self, cluster: &Cluster, pod: &Pod) {
        let (name, uid) = (pod.metadata.name.as_deref().unwrap(), &pod.metadata.uid);
        let other = self.running.get(name).filter(|running| *running != uid);
        assert_eq!(other, None, "two pods are called {name}");
        if pod.metadata.deletion_timestamp.is_some() {
            self.running.remove(name);
            let now = DeleteOptions {
                grace: Some(0),
                uid: uid.clone(),
                ..DeleteOptions::default()
            };
            cluster
                .admin
                .delete(<Pod as Kind>::resource_type(), "default", name, &now)
                .boxed_local()
                .await
                .unwrap();
        } else if phase(pod) == "Pending" {
            self.running.insert(name.to_owned(), uid.clone());
            report(cluster, name, "Running", "True").await;
        } else if phase(pod) == "Running" && name.starts_with("work-") {
            self.completed += 1;
            report(cluster, name, "Succeeded", "False").await;
        }
    }
}

async fn report(cluster: &Cluster, pod: &str, phase: &str, ready: &str) {
    let ready = json!({ "type": "Ready", "status": ready, "lastTransitionTime": time::rfc3339(time::now()) });
    cluster
        .merge::<Pod>(
            pod,
            "status",
            json!({ "status": { "phase": phase, "conditions": [ready] } }),
        )
        .await;
}
