//! Simulates the API requests that a node makes to start and stop its pods, for the scale
//! benchmark. No container runs.

use std::collections::HashSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kube::runtime::watcher::Event;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::client::{Client, JSON, RETRY_DELAY, STRATEGIC_MERGE_PATCH};
use super::stats::{Class, STATS};
use super::watches::PodEvent;

const ROOT_CA: &str = "kube-root-ca.crt";
const ATTEMPTS: usize = 3;

/// Handles one pod at a time. `subnet` is the first address of the node's /24.
pub async fn run(client: Arc<Client>, subnet: Ipv4Addr, mut events: mpsc::Receiver<PodEvent>) {
    // The UIDs of the pods that this node has started and not yet stopped.
    let mut started = HashSet::new();
    let mut host_numbers = (2..255).cycle();
    while let Some(event) = events.recv().await {
        let (Event::Apply(pod) | Event::InitApply(pod) | Event::Delete(pod)) = &*event else {
            continue;
        };
        let [namespace, name, uid] = namespace_name_and_uid(pod);
        let path = format!("/api/v1/namespaces/{namespace}/pods/{name}");
        if matches!(*event, Event::Delete(_)) {
            started.remove(uid);
        } else if pod.metadata.deletion_timestamp.is_some() {
            // The pod is terminating. Finish its deletion as a kubelet does, but only once.
            if started.remove(uid) {
                let options = json!({"gracePeriodSeconds": 0});
                // A failed deletion is not retried.
                _ = client
                    .call(Class::Other, "DELETE", &path, JSON, Some(&options))
                    .await;
            }
        } else if started.insert(uid.to_owned()) {
            // The pod is new, so give it the next address and start it.
            let address =
                Ipv4Addr::from(u32::from(subnet) + host_numbers.next().unwrap_or_default());
            for _ in 0..ATTEMPTS {
                if Box::pin(start(&client, pod, &path, address)).await.is_ok() {
                    STATS.running.add(1);
                    break;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

fn namespace_name_and_uid(pod: &Pod) -> [&str; 3] {
    let metadata = &pod.metadata;
    [&metadata.namespace, &metadata.name, &metadata.uid]
        .map(|field| field.as_deref().unwrap_or_default())
}

/// Reads what a kubelet needs to start the pod, requests its token, and reports it as running.
async fn start(client: &Client, pod: &Pod, path: &str, address: Ipv4Addr) -> Result<()> {
    let [namespace, name, uid] = namespace_name_and_uid(pod);
    let prefix = format!("/api/v1/namespaces/{namespace}");
    for volume in pod
        .spec
        .as_ref()
        .and_then(|spec| spec.volumes.as_deref())
        .unwrap_or_default()
    {
        if let Some(source) = &volume.persistent_volume_claim {
            let claim_name = &source.claim_name;
            let claim = client
                .get(&format!("{prefix}/persistentvolumeclaims/{claim_name}"))
                .await?;
            let volume_name = claim["spec"]["volumeName"]
                .as_str()
                .context("unbound claim")?;
            client
                .get(&format!("/api/v1/persistentvolumes/{volume_name}"))
                .await?;
        }
    }
    let root_ca = format!("{prefix}/configmaps/{ROOT_CA}");
    client
        .call(Class::Other, "GET", &root_ca, JSON, None)
        .await?;
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {"expirationSeconds": 3607,
        "boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": name, "uid": uid}}});
    client
        .post(&format!("{prefix}/serviceaccounts/default/token"), &request)
        .await?;
    let status = format!("{path}/status");
    let patch = running(uid, address);
    client
        .call(
            Class::Other,
            "PATCH",
            &status,
            STRATEGIC_MERGE_PATCH,
            Some(&patch),
        )
        .await?;
    Ok(())
}

/// Builds the status patch of a pod that is running and ready.
fn running(uid: &str, address: Ipv4Addr) -> Value {
    let now = format!("{:.0}", Timestamp::now());
    let conditions = [
        "PodReadyToStartContainers",
        "Initialized",
        "ContainersReady",
        "Ready",
    ]
    .map(|kind| json!({"type": kind, "status": "True", "lastTransitionTime": now}));
    json!({"status": {"phase": "Running", "startTime": now, "podIP": address, "podIPs": [{"ip": address}], "conditions": conditions,
        "containerStatuses": [{"name": "main", "image": "pause", "imageID": format!("pause@sha256:{:064}", 0), "containerID": format!("caravel://{uid}"),
            "ready": true, "started": true, "restartCount": 0, "state": {"running": {"startedAt": now}}}]}})
}
