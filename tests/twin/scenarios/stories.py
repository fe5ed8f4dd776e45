"""Situations that random walks rarely reach: timers, refusals, and the themes of Kubernetes' integration tests."""

from ..cluster import Json
from ..steps import FINISH, TICK, TICK_FRESH, Step, create, delete, edit, end, evict, hold, own, protect, ready, set_image, taint
from .nodes import FAILURES, preferring
from .parts import HOST, ON_SHARED, OWN_NODES, WEB, any_node, claim, make, node, pdb, pod, requests, rolling, template, toleration, workload
from .workloads import first_run, next_run

NOWHERE = template(restartPolicy="Never", nodeSelector={"no": "where"})
DAEMON = template(nodeSelector=OWN_NODES)
SERVICE = make("Service", selector=WEB, ports=[{"port": 80}])
EXTERNAL = make("Endpoints") | {"subsets": [{"addresses": [{"ip": "198.19.0.1"}], "notReadyAddresses": [{"ip": "198.19.0.2"}], "ports": [{"port": 80}]}]}
RECREATE = {"type": "Recreate", "rollingUpdate": None}
FRESH = TICK_FRESH.waiting(5)


def start(kind: str, **spec: object) -> list[Step]:
    return [create(workload(kind, **spec)), FINISH]


def stateful(when_scaled: str, when_deleted: str, **spec: object) -> list[Step]:
    policy = {"whenScaled": when_scaled, "whenDeleted": when_deleted}
    usual: Json = {"volumeClaimTemplates": [claim("data")], "persistentVolumeClaimRetentionPolicy": policy}
    return start("StatefulSet", replicas=2, **usual | spec)


def limit(**hard: str) -> Step:
    return create(make("ResourceQuota", hard=hard))


def ranked(name: str, priority: int, cpu: int, app: str = "web", **spec: object) -> Json:
    return pod(name, app, requests(cpu), nodeSelector=OWN_NODES, priorityClassName=f"twin-{priority}", **spec)


def spreading(name: str, **rule: object) -> Step:
    rules = [{"topologyKey": HOST, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"} | rule]
    return create(pod(name, nodeSelector=OWN_NODES, affinity=preferring(["a"]), topologySpreadConstraints=rules))


STORIES: dict[str, list[Step]] = {
    "deployment-deadline": [
        *start("Deployment", replicas=2, progressDeadlineSeconds=10), set_image("Deployment/", "bad"), TICK.waiting(12),
        edit("Deployment/", "spec.paused", True), edit("Deployment/", "spec.paused", False), set_image("Deployment/", "v1"), FINISH,
    ],
    "deployment-min-ready": [*start("Deployment", replicas=2, minReadySeconds=3), set_image("Deployment/", "v2"), FRESH, FRESH, TICK],
    "deployment-quota": [limit(pods="2"), *start("Deployment", replicas=3), edit("Deployment/", "spec.replicas", 2), set_image("Deployment/", "v2")],
    "deployment-set-quota": [limit(**{"count/replicasets.apps": "1"}), *start("Deployment"), set_image("Deployment/", "v2"), ready(False)],
    "deployment-scaled-to-one": [*start("Deployment", replicas=7), set_image("Deployment/", "bad"), TICK, edit("Deployment/", "spec.replicas", 1)],
    "deployment-scaled-to-its-set": [
        *start("Deployment", replicas=4), set_image("Deployment/", "v2"), edit("Deployment/", "spec.strategy", RECREATE), edit("Deployment/", "spec.replicas", 2),
    ],
    "deployment-born-paused": [*start("Deployment", paused=True), edit("Deployment/", "spec.replicas", 2), edit("Deployment/", "spec.paused", False)],
    "deployment-set-released": [*start("Deployment"), edit("ReplicaSet/", "metadata.labels.app", "other"), TICK],
    "deployment-set-deleted": [*start("Deployment"), delete("ReplicaSet/", policy="Foreground"), FINISH, delete("ReplicaSet/", policy="Orphan")],
    "deployment-set-scaled": [*start("Deployment", template=template(nodeSelector={"no": "where"})), edit("ReplicaSet/", "spec.replicas", 3)],
    "deployment-adopts-set": [*start("ReplicaSet", replicas=2), *start("Deployment"), set_image("Deployment/", "v2"), FINISH],
    "replicaset-plain-owner": [*start("ReplicaSet"), own("Pod/", "ReplicaSet/", controller=False), delete("ReplicaSet/", policy="Orphan")],
    "replicaset-ended-pod": [*start("ReplicaSet"), end(1), edit("Pod/.*Failed", "metadata.labels.app", "other"), delete("ReplicaSet/"), TICK],
    "daemonset-min-ready": [
        create(any_node(), any_node()), *start("DaemonSet", template=DAEMON, minReadySeconds=3), set_image("DaemonSet/", "v2"), *[FRESH] * 4,
    ],
    "daemonset-surge-min-ready-alone": [
        create(any_node(), any_node()), *start("DaemonSet", template=DAEMON, minReadySeconds=3, updateStrategy=rolling(maxSurge=1, maxUnavailable=0)),
        set_image("DaemonSet/", "v2").waiting(6), TICK_FRESH.waiting(8), TICK,
    ],
    "daemonset-quota": [
        create(any_node(), any_node()), limit(pods="2"), *start("DaemonSet", template=DAEMON), create(any_node()), set_image("DaemonSet/", "v2"),
    ],
    "daemonset-held-pod": [create(any_node()), *start("DaemonSet", template=DAEMON), hold("Pod/"), delete("Pod/"), FINISH],
    "daemonset-revision-deleted": [create(any_node()), *start("DaemonSet", template=DAEMON), delete("ControllerRevision/"), TICK],
    "statefulset-min-ready": [create(workload("StatefulSet", replicas=2, minReadySeconds=3)), FRESH, FRESH, set_image("StatefulSet/", "v2"), FRESH, FRESH],
    "statefulset-partition": [
        *start("StatefulSet", replicas=3, updateStrategy=rolling(partition=2)), set_image("StatefulSet/", "v2"), FINISH, delete("Pod/"), FINISH,
    ],
    "statefulset-partition-ordinals": [
        *start("StatefulSet", replicas=3, ordinals={"start": 2}, updateStrategy=rolling(partition=2)), set_image("StatefulSet/", "v2"), FINISH,
    ],
    "statefulset-bare-strategy": [
        *start("StatefulSet", replicas=3, updateStrategy={"type": "RollingUpdate"}), set_image("StatefulSet/", "v2"), FINISH,
    ],
    "statefulset-scale-back": [*stateful("Delete", "Retain"), edit("StatefulSet/", "spec.replicas", 1), edit("StatefulSet/", "spec.replicas", 2), FINISH],
    "statefulset-foreground": [*stateful("Delete", "Delete"), edit("StatefulSet/", "spec.replicas", 1), delete("StatefulSet/", policy="Foreground"), TICK],
    "statefulset-foreign-controller": [
        *stateful("Retain", "Retain"), create(make("ConfigMap")), own("PersistentVolumeClaim/", "ConfigMap/", controller=True),
        edit("StatefulSet/", "spec.persistentVolumeClaimRetentionPolicy.whenDeleted", "Delete"), delete("StatefulSet/"), TICK,
    ],
    "statefulset-old-claim": [
        create(claim("data-web-0")), *stateful("Retain", "Delete", template=template(container={"image": "bad"})),
        delete("StatefulSet/"), TICK,
    ],
    "statefulset-name-taken": [create(pod("web-0", "other")), *start("StatefulSet", replicas=2), delete("Pod/"), FINISH],
    "job-unscheduled-deleted": [*start("Job", template=NOWHERE, podReplacementPolicy="Failed"), delete("Pod/").waiting(35)],
    "job-unscheduled-deadline": [create(workload("Job", template=NOWHERE, podReplacementPolicy="Failed", activeDeadlineSeconds=4)).waiting(25)],
    "job-deadline": [*start("Job", parallelism=2), edit("Job/", "spec.activeDeadlineSeconds", 1), end(0), TICK],
    "job-deadline-suspended": [
        create(workload("Job", suspend=True, activeDeadlineSeconds=4)).waiting(6), edit("Job/", "spec.suspend", False).waiting(7), TICK,
    ],
    "job-zero-completions": start("Job", completions=0, suspend=True),
    "job-suspend-terminating": [
        *start("Job", podReplacementPolicy="Failed", backoffLimit=0), edit("Job/", "spec.suspend", True), edit("Job/", "spec.suspend", False), FINISH,
    ],
    "job-finalizer-removed": [*start("Job"), edit("Pod/", "metadata.finalizers", None), end(0)],
    "job-pod-relabelled": [*start("Job"), edit("Pod/", "metadata.labels", None), TICK],
    "job-deleted-pod-succeeds": [*start("Job", podReplacementPolicy="Failed"), delete("Pod/"), end(0), TICK],
    "job-index-shrinks": [
        *start("Job", completionMode="Indexed", completions=4, parallelism=4), end(0, 3), edit("Job/", "spec", {"completions": 2, "parallelism": 2}),
        TICK, end(0), end(0),
    ],
    "job-success-policy": [
        *start("Job", completionMode="Indexed", completions=3, parallelism=3, successPolicy={"rules": [{"succeededIndexes": "0"}]}), end(0), TICK,
    ],
    "job-quota": [limit(pods="1"), *start("Job", parallelism=2, completions=2), end(0), TICK, end(0)],
    "job-managed-elsewhere": start("Job", managedBy="twin.test/queue"),
    "cronjob-expired-orphaned": [*first_run(failedJobsHistoryLimit=0), TICK, hold("Job/"), end(1), delete("Job/", policy="Orphan"), delete("CronJob/")],
    "cronjob-expired-held": [*first_run(failedJobsHistoryLimit=0), TICK, hold("Job/"), end(1), delete("CronJob/", policy="Foreground"), TICK],
    "cronjob-deleted-job-fails": [*first_run(failedJobsHistoryLimit=0), TICK, delete("Job/", policy="Foreground"), end(1), TICK],
    "cronjob-deleted-job-succeeds": [*first_run(successfulJobsHistoryLimit=0), TICK, hold("Job/"), delete("Job/", policy="Foreground"), end(0), TICK],
    "cronjob-replaced-held": [
        *first_run(concurrencyPolicy="Replace", successfulJobsHistoryLimit=0), TICK, hold("Job/"), next_run(1), end(0), delete("Job/", policy="Foreground"), TICK,
    ],
    "cronjob-deleted-twice": [
        *first_run(concurrencyPolicy="Forbid"), TICK, hold("Job/"), delete("Job/", policy="Foreground"), delete("Job/", policy="Orphan"), next_run(1), TICK,
    ],
    "budget-of-job": [*start("Job", parallelism=2), create(pdb(maxUnavailable=1)), evict("Pod/")],
    "budget-bare-pods": [create(pod("a"), pod("b")), TICK, create(pdb(maxUnavailable=1)), evict("Pod/"), ready(False), evict("Pod/")],
    "budget-without-limit": [*start("ReplicaSet"), create(pdb()), evict("Pod/")],
    "service-mirrored": [create(make("Service", ports=[{"port": 80}]), EXTERNAL, pod("a")), TICK, edit("Service/", "spec.selector", WEB), delete("Service/")],
    "service-external-name": [create(SERVICE, pod("a")), TICK, edit("Service/", "spec", {"type": "ExternalName", "externalName": "a.test"}), ready(False)],
    "service-without-ports": [create(make("Service", selector=WEB, clusterIP="None"), pod("a")), TICK, delete("EndpointSlice/"), delete("Pod/")],
    "service-held": [create(SERVICE, pod("a"), pod("b")), TICK, hold("Service/"), delete("Service/"), delete("Pod/a"), TICK],
    "service-orphaned": [create(SERVICE, pod("a")), TICK, delete("Service/", policy="Orphan"), create(SERVICE)],
    "service-node-deleted": [create(node("a")), create(SERVICE, pod("a", nodeName="$NS-a"), pod("b")), TICK, delete("Node/") + ready(False, 1)],
    "garbage-circle": [
        create(make("ConfigMap", "a"), make("ConfigMap", "b")), own("ConfigMap/a", "ConfigMap/b", blockOwnerDeletion=True),
        own("ConfigMap/b", "ConfigMap/a", blockOwnerDeletion=True), delete("ConfigMap/a", policy="Foreground"),
    ],
    "garbage-not-blocking": [
        create(make("ConfigMap", "a"), make("ConfigMap", "b")), own("ConfigMap/b", "ConfigMap/a") + hold("ConfigMap/b"), delete("ConfigMap/a", policy="Foreground"),
    ],
    "refused-cronjob-history": [*first_run(successfulJobsHistoryLimit=0), TICK, protect("Job/"), end(0), next_run(1)],
    "refused-deployment-history": [
        *start("Deployment", revisionHistoryLimit=0), protect("ReplicaSet/"), set_image("Deployment/", "v2"), FINISH, ready(False),
    ],
    "refused-replicaset-pod": [*start("ReplicaSet", replicas=2), protect("Pod/"), edit("ReplicaSet/", "spec.replicas", 0), TICK],
    "refused-job-pod": [*start("Job", parallelism=2), protect("Pod/"), edit("Job/", "spec.suspend", True), TICK],
    "refused-statefulset-claim": [limit(persistentvolumeclaims="1"), *stateful("Retain", "Retain", podManagementPolicy="Parallel"), delete("Pod/"), FINISH],
    "refused-dependent": [
        create(*(make("ConfigMap", name) for name in "abcdefgxy")), protect("ConfigMap/a") + protect("ConfigMap/b"),
        *(own(f"ConfigMap/{name}", "ConfigMap/[xy]" if name in "cde" else "ConfigMap/x") for name in "abcdefg"), delete("ConfigMap/x"),
    ],
    "score-least-allocated": [create(node("a", 5), node("b", 11)), *(create(ranked(name, 1, 2)) for name in "abcde")],
    "fit-sidecar": [
        create(node("a", 4)), create(ranked("a", 1, 1, initContainers=[{"name": "side", "image": "v1", "restartPolicy": "Always"} | requests(2)])),
        create(ranked("b", 1, 2)), create(pod("c", "web", None, nodeSelector=OWN_NODES, **requests(4))),
        edit("Node/", "status.allocatable", {"cpu": "5", "memory": "5Gi"}),
    ],
    "preemption-node-cordoned": [
        create(node("a", 2), node("b", 2)), create(ranked("a", 1, 2, nodeName="$NS-a"), ranked("b", 2, 2, nodeName="$NS-b")), TICK,
        create(ranked("high", 3, 2)), edit("Node/", "spec.unschedulable", True), FINISH,
    ],
    "quota-unknown-kind": [limit(**{"count/widgets.twin.test": "1", "pods": "1"}), create(pod("a")), create(pod("b"))],
    "taint-well-known-key": [create(node("a")), create(pod("a", nodeName="$NS-a")), TICK, taint(0, "node.kubernetes.io/unschedulable:NoExecute")],
    "taint-toleration-extended": [
        create(node("a")), create(pod("a", nodeName="$NS-a", tolerations=[toleration(key, 15) for key in ["x", *FAILURES]])), TICK, taint(0, "x:NoExecute"),
        edit("Pod/", "spec.tolerations", [toleration(key) for key in ["x", *FAILURES]]).waiting(15),
    ],
    "spread-empty-selector": [create(node("a"), node("b")), *(spreading(name, labelSelector={}) for name in "abc")],
    "spread-label-keys": [create(node("a"), node("b")), *(spreading(name, labelSelector={}, matchLabelKeys=["app"]) for name in "abc")],
    "scheduling-gate": [create(pod("a", nodeSelector=ON_SHARED, schedulingGates=[{"name": "twin.test/gate"}])), edit("Pod/", "spec.schedulingGates", None)],
    "preemption-outranked": [
        create(node("a", 2)), create(ranked("low", 1, 2)), TICK, create(ranked("middle", 2, 2)), create(ranked("high", 3, 2)), FINISH,
    ],
    "preemption-terminating-bystander": [
        create(node("a", 2)), create(ranked("low", 1, 1), ranked("stuck", 2, 1)), TICK, delete("Pod/stuck"), create(ranked("high", 3, 1)),
    ],
    "preemption-budget-order": [
        create(node("a", 2)), create(ranked("low", 1, 1), ranked("middle", 2, 1)), TICK, create(pdb(minAvailable=1)),
        create(ranked("high", 3, 1, "db")), FINISH,
    ],
}
