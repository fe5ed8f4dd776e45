//! Lists the kinds that have kube-state-metrics series, and renders the series of all their
//! objects.

use caravel_store::Snapshot;
use serde_json::Value;

use crate::page::{Page, SeriesWriter};
use crate::{cluster, pods, workloads};

/// Writes the series of one object.
type Describe = fn(&mut SeriesWriter<'_>, &Value);

/// Each row has an API version, a kind, and the function that writes the series of one object. A
/// kind that the cluster does not serve is skipped.
const DESCRIBED: &[(&str, &str, Describe)] = &[
    ("v1", "Pod", pods::pod),
    ("v1", "Node", cluster::node),
    ("v1", "Namespace", cluster::namespace),
    ("v1", "Service", cluster::service),
    ("v1", "PersistentVolume", cluster::volume),
    ("v1", "PersistentVolumeClaim", cluster::claim),
    ("v1", "ResourceQuota", cluster::quota),
    ("apps/v1", "Deployment", workloads::deployment),
    ("apps/v1", "ReplicaSet", workloads::replica_set),
    ("apps/v1", "StatefulSet", workloads::stateful_set),
    ("apps/v1", "DaemonSet", workloads::daemon_set),
    ("policy/v1", "PodDisruptionBudget", workloads::budget),
    ("batch/v1", "Job", workloads::job),
    ("batch/v1", "CronJob", workloads::cron_job),
    (
        "autoscaling/v2",
        "HorizontalPodAutoscaler",
        workloads::autoscaler,
    ),
];

pub(crate) fn render(snapshot: &Snapshot) -> Result<String, serde_json::Error> {
    let catalog = snapshot.catalog();
    let mut page = Page::default();
    for (api_version, kind, describe) in DESCRIBED {
        let Some(resource_type) = catalog.by_api_version(api_version, kind) else {
            continue;
        };
        for entry in snapshot.list(&resource_type.prefix(None)) {
            let object = serde_json::from_slice(&entry.json)?;
            describe(&mut page.writer(kind, &object), &object);
        }
    }
    Ok(page.text())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn objects_render_as_kube_state_metrics_series() {
        let mut page = Page::default();
        for mut object in [
            json!({"kind": "Pod",
                "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "a\"b\n", "resources": {"requests": {"cpu": "250m"}}}]},
                "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "False"}],
                    "containerStatuses": [{"name": "c", "restartCount": 3, "state": {"waiting": {"reason": "CrashLoopBackOff"}}}]}}),
            json!({"kind": "Node", "status": {"allocatable": {"ephemeral-storage": "1Ki"}, "conditions": [{"type": "Ready", "status": "Unknown"}]}}),
            json!({"kind": "Deployment", "spec": {"replicas": 2}}),
            json!({"kind": "PodDisruptionBudget", "status": {"desiredHealthy": 2}}),
            json!({"kind": "Job", "status": {"conditions": [{"type": "Failed", "status": "True"}]}}),
            json!({"kind": "ResourceQuota", "status": {"hard": {"requests.cpu": "2"}}}),
        ] {
            object["metadata"] =
                json!({"name": "x", "uid": "u", "creationTimestamp": "1970-01-01T00:01:00Z"});
            object["metadata"]["labels"] = json!({"node-role.kubernetes.io/control-plane": ""});
            let (_, kind, describe) = DESCRIBED
                .iter()
                .find(|(_, kind, _)| object["kind"] == *kind)
                .unwrap();
            describe(&mut page.writer(kind, &object), &object);
        }
        let text = page.text();
        for line_end in [
            r#"kube_pod_created{pod="x",uid="u"} 60"#,
            r#"kube_pod_status_phase{pod="x",uid="u",phase="Pending"} 0"#,
            r#"kube_pod_status_ready{pod="x",uid="u",condition="false"} 1"#,
            r#"container="c",node="n",resource="cpu",unit="core"} 0.25"#,
            r#"container="c",reason="CrashLoopBackOff"} 1"#,
            r#"image_spec="a\"b\n"} 1"#,
            "# TYPE kube_pod_container_status_restarts_total counter",
            r#"kube_node_status_allocatable{node="x",resource="ephemeral_storage",unit="byte"} 1024"#,
            r#"kube_node_status_condition{node="x",condition="Ready",status="unknown"} 1"#,
            r#"kube_deployment_status_replicas_available{deployment="x"} 0"#,
            r#"kube_poddisruptionbudget_status_desired_healthy{poddisruptionbudget="x"} 2"#,
            r#"kube_node_role{node="x",role="control-plane"} 1"#,
            r#"kube_job_failed{job_name="x",condition="true"} 1"#,
            r#"kube_resourcequota{resourcequota="x",resource="requests.cpu",type="hard"} 2"#,
        ] {
            assert!(
                text.lines().any(|line| line.ends_with(line_end)),
                "{line_end} in {text}"
            );
        }
        // The Job has no `completionTime`, so that series is left out.
        assert!(!text.contains("kube_job_status_completion_time"));
    }
}
