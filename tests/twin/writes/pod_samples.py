"""Valid pods, and the kinds that contain a pod template."""

from ..cluster import Json

CONTAINER = {"name": "a", "image": "nginx"}
PLAIN: Json = {"containers": [CONTAINER | {"resources": {"requests": {"memory": "1Gi"}}}]}
RICH: Json = {
    "initContainers": [{"name": "i", "image": "busybox"}, {"name": "j", "image": "busybox"}],
    "containers": [
        CONTAINER | {
            "env": [{"name": "A", "value": "a"}, {"name": "B", "value": "$(A)"}], "ports": [{"containerPort": 80}, {"containerPort": 81}],
            "resources": {"limits": {"cpu": "500m", "memory": "1Gi"}}, "volumeMounts": [{"name": "a", "mountPath": "/a"}],
        },
        {"name": "b", "image": "nginx:1", "readinessProbe": {"httpGet": {"port": 80}}},
    ],
    "volumes": [{"name": "a", "configMap": {"name": "a"}}, {"name": "b", "emptyDir": {"sizeLimit": "1G"}}],
    "tolerations": [{"key": "a", "operator": "Exists"}],
}
PODS = [PLAIN, RICH, PLAIN | {"nodeName": "a"}, PLAIN | {"schedulingGates": [{"name": "a"}, {"name": "b"}], "nodeSelector": {"a": "a"}}]
LABELS = {"app": "x"}
SELECTOR = {"matchLabels": LABELS}
CLAIM: Json = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}


def templates(**rest: str) -> list[Json]:
    return [{"metadata": {"labels": LABELS}, "spec": pod | rest} for pod in (PLAIN, RICH)]


WORKLOADS = [{"selector": SELECTOR, "template": template} for template in templates()]
JOBS: list[Json] = [{"template": template} for template in templates(restartPolicy="Never")]
JOBS += [JOBS[0] | {"suspend": True}, JOBS[0] | {"completionMode": "Indexed", "completions": 2, "parallelism": 2}]
SPECS: dict[tuple[str, str], list[Json]] = {
    ("v1", "Pod"): PODS,
    ("v1", "ReplicationController"): [{"template": template} for template in templates()],
    ("apps/v1", "Deployment"): [*WORKLOADS, WORKLOADS[0] | {"replicas": 2, "strategy": {"type": "Recreate"}}],
    ("apps/v1", "ReplicaSet"): WORKLOADS,
    ("apps/v1", "DaemonSet"): WORKLOADS,
    ("apps/v1", "StatefulSet"): [*WORKLOADS, WORKLOADS[0] | {"volumeClaimTemplates": [{"metadata": {"name": "v"}, "spec": CLAIM}]}],
    ("batch/v1", "Job"): JOBS,
    ("batch/v1", "CronJob"): [{"schedule": "@hourly", "jobTemplate": {"spec": job}} for job in JOBS[:2]],
}
