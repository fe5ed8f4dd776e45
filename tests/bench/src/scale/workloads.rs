//! Creates the applications of the scale benchmark. Each application is a Deployment, a Service and
//! a PodDisruptionBudget, in a namespace with a ResourceQuota.

use std::time::Duration;

use anyhow::Result;
use serde_json::json;

use super::client::{Client, STRATEGIC_MERGE_PATCH};
use super::stats::Class;
use crate::simulated::pod_spec;

/// One in this many applications mounts a PersistentVolumeClaim.
const APPLICATIONS_PER_CLAIM: usize = 10;

pub struct Workloads {
    pub namespaces: usize,
    pub applications: usize,
    pub replicas: usize,
}

impl Workloads {
    /// Applications are identified by an index, and are spread over the namespaces in rotation.
    fn namespace(&self, index: usize) -> String {
        format!("tenant-{}", index % self.namespaces)
    }

    fn path(&self, index: usize, group: &str, resource: &str) -> String {
        let namespace = self.namespace(index);
        format!("{group}/namespaces/{namespace}/{resource}")
    }

    pub async fn create_namespaces(&self, client: &Client) -> Result<()> {
        for name in (0..self.namespaces).map(|index| self.namespace(index)) {
            let namespace =
                json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
            client.post("/api/v1/namespaces", &namespace).await?;
            // Each limit is one million, so the quota is tracked but never reached.
            let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "quota"},
                "spec": {"hard": {"pods": "1M", "requests.cpu": "1M", "services": "1M", "persistentvolumeclaims": "1M"}}});
            client
                .post(&format!("/api/v1/namespaces/{name}/resourcequotas"), &quota)
                .await?;
        }
        Ok(())
    }

    pub async fn create(&self, client: &Client, index: usize) -> Result<()> {
        let name = format!("app-{index}");
        let labels = json!({"app": name});
        let mut pod = pod_spec("100m");
        // Pods leave a failed node as soon as it is tainted.
        pod["tolerations"] = json!([{"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 0}]);
        let index_in_namespace = index / self.namespaces;
        if index_in_namespace.is_multiple_of(APPLICATIONS_PER_CLAIM) {
            let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": {"storageClassName": "",
                "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteMany"], "hostPath": {"path": "/simulated"}}});
            client.post("/api/v1/persistentvolumes", &volume).await?;
            let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": {"storageClassName": "",
                "accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}});
            client
                .post(
                    &self.path(index, "/api/v1", "persistentvolumeclaims"),
                    &claim,
                )
                .await?;
            pod["volumes"] =
                json!([{"name": "data", "persistentVolumeClaim": {"claimName": name}}]);
        }
        let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
            "spec": {"replicas": self.replicas, "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}});
        client
            .post(
                &self.path(index, "/apis/apps/v1", "deployments"),
                &deployment,
            )
            .await
    }

    pub async fn create_service_and_pdb(&self, client: &Client, index: usize) -> Result<()> {
        let name = format!("app-{index}");
        let labels = json!({"app": name});
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": {"selector": labels, "ports": [{"port": 80}]}});
        client
            .post(&self.path(index, "/api/v1", "services"), &service)
            .await?;
        let budget = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": name},
            "spec": {"maxUnavailable": 1, "selector": {"matchLabels": labels}}});
        client
            .post(
                &self.path(index, "/apis/policy/v1", "poddisruptionbudgets"),
                &budget,
            )
            .await
    }

    pub async fn until_endpoint_slice_exists(&self, client: &Client, index: usize) -> Result<()> {
        let slices = self.path(index, "/apis/discovery.k8s.io/v1", "endpointslices");
        let path = format!("{slices}?labelSelector=kubernetes.io/service-name%3Dapp-{index}");
        while client.get(&path).await?["items"][0].is_null() {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    }

    /// Adds one pod to an application. `turn` counts the calls, which go through the applications
    /// in rotation. Errors are ignored.
    pub async fn add_pod(&self, client: &Client, turn: usize) {
        let index = turn % self.applications;
        let path = format!(
            "/apis/apps/v1/namespaces/{}/deployments/app-{index}",
            self.namespace(index)
        );
        let added_earlier = turn / self.applications;
        let patch = json!({"spec": {"replicas": self.replicas + added_earlier + 1}});
        let _ = client
            .call(
                Class::Other,
                "PATCH",
                &path,
                STRATEGIC_MERGE_PATCH,
                Some(&patch),
            )
            .await;
    }
}
