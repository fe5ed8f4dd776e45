"""What may change in a pod: directly, while it is gated, by a resize, and in its status."""

from typing import Any

from ...cluster import Json
from ..pod_samples import CONTAINER
from ..write import Write
from .story import cases, meta, node_affinity, patch, spec, status

TOLERATION = {"key": "a", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 10}
DEFAULTS = [TOLERATION | {"key": f"node.kubernetes.io/{name}"} for name in ("not-ready", "unreachable")]
PREFERRED = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "preference": {"matchExpressions": [{"key": "a", "operator": "Exists"}]}}]}
APART = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "a"}]}}
SIZE = {"cpu": "500m", "memory": "1Gi"}
MIRROR, APP_ARMOR = "kubernetes.io/config.mirror", "container.apparmor.security.beta.kubernetes.io/a"
DEBUGGER = {"name": "debug", "image": "busybox"}


def pod(**fields: Any) -> Json:
    return {"spec": {"containers": [CONTAINER]} | fields}


def resize(name: str = "a", field: str = "containers", **container: Any) -> Write:
    return patch("resize", spec={field: [{"name": name} | container]})


def state(name: str, **value: Any) -> list[Json]:
    return [{"name": name, "image": "a", "imageID": "a", "ready": False, "restartCount": 0, "state": value}]


RUNNING = pod(
    initContainers=[CONTAINER | {"name": "i"}], activeDeadlineSeconds=30, tolerations=[TOLERATION, *DEFAULTS],
    volumes=[{"name": "a", "emptyDir": {"sizeLimit": "1Gi"}}],
)
GATED = pod(schedulingGates=[{"name": "a"}, {"name": "b"}], nodeSelector={"a": "a"}, affinity=node_affinity({"a": "a"}))
BURSTABLE = pod(
    containers=[CONTAINER | {"resources": {"requests": SIZE, "limits": {"memory": "2Gi"}}}, CONTAINER | {"name": "b"}],
    initContainers=[CONTAINER | {"name": "i"}, CONTAINER | {"name": "sidecar", "restartPolicy": "Always"}],
)
ENDED = status(containerStatuses=state("a", terminated={"exitCode": 0}), initContainerStatuses=state("i", terminated={"exitCode": 1}))
RESTARTS = [status(containerStatuses=state("a", running={})), status(initContainerStatuses=state("i", running={})), status(containerStatuses=None)]

STORIES = {
    **cases("pod", "pod", RUNNING, [
        *(spec(containers=[{"name": "a", "image": image}]) for image in ("b", "", " b")),
        spec(initContainers=[{"name": "i", "image": "b"}]), spec(containers=[CONTAINER | {"name": "b"}]),
        *(spec(activeDeadlineSeconds=seconds) for seconds in (29, 31, 0, None)),
        spec(tolerations=[TOLERATION | {"tolerationSeconds": 20}, *DEFAULTS]), spec(tolerations=[*DEFAULTS, TOLERATION]),
        spec(tolerations=[TOLERATION, *DEFAULTS, TOLERATION | {"key": "b"}]), spec(tolerations=DEFAULTS), spec(tolerations=[TOLERATION]),
        spec(terminationGracePeriodSeconds=1), spec(nodeSelector={"a": "a"}), spec(schedulingGates=[{"name": "a"}]), spec(nodeName="a"),
        spec(volumes=[{"name": "a", "emptyDir": {"sizeLimit": "1073741824"}}]), spec(ephemeralContainers=[DEBUGGER]),
        spec(priority=None, preemptionPolicy=None), spec(serviceAccountName=None), spec(serviceAccount="a"), spec(securityContext=None),
        meta(annotations={MIRROR: "a"}), meta(annotations={APP_ARMOR: "unconfined"}),
    ]),
    **cases("pod-negative-grace", "pod", pod(terminationGracePeriodSeconds=-1), [spec(terminationGracePeriodSeconds=value) for value in (1, 2)]),
    **cases("pod-mirror", "pod", pod(nodeName="a") | {"metadata": {"annotations": {MIRROR: "a"}}}, [
        meta(annotations={MIRROR: "b"}), meta(annotations=None), patch("status", metadata={"annotations": None}),
        patch("ephemeralcontainers", spec={"ephemeralContainers": [DEBUGGER]}), resize(resizePolicy=[]),
    ]),
    **cases("pod-gated", "pod", GATED, [
        spec(schedulingGates=[{"name": "a", "$patch": "delete"}]), spec(schedulingGates=[{"name": "c"}]),
        Write("merge", {"spec": {"schedulingGates": [{"name": "b"}, {"name": "a"}]}}),
        spec(nodeSelector={"b": "b"}), spec(nodeSelector={"a": "b"}), spec(nodeSelector=None), spec(schedulingGates=None, nodeSelector={"b": "b"}),
        spec(affinity=node_affinity({"a": "a", "b": "b"})), spec(affinity=node_affinity({"b": "b", "a": "a"})), spec(affinity=node_affinity({"a": "b"})),
        spec(affinity=node_affinity({"a": "a"}, {"b": "b"})), spec(affinity=None), spec(affinity={"nodeAffinity": PREFERRED}), spec(affinity=APART),
        Write("create", {"target": {"name": "a"}}, "binding"),
    ]),
    **cases("pod-gated-anywhere", "pod", pod(schedulingGates=[{"name": "a"}]), [
        spec(affinity=node_affinity({"a": "a"}, {"b": "b"})), spec(affinity={}), spec(affinity=APART),
    ]),
    **cases("pod-gated-nowhere", "pod", pod(schedulingGates=[{"name": "a"}], affinity=node_affinity({})), [spec(affinity=node_affinity({"a": "a"}))]),
    **cases("pod-resize", "pod", BURSTABLE, [
        resize(resources={"requests": {"cpu": "1"}}), resize(resources={"requests": {"memory": "1073741824"}}), resize(resources={"limits": {"memory": "1Gi"}}),
        resize(resources={"limits": None}), resize(resources={"requests": {"cpu": None}}), resize(resources={"requests": {"ephemeral-storage": "1Gi"}}),
        resize(resizePolicy=[{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]), resize(image="b"), resize("b", resources={"limits": SIZE}),
        *(resize(name, "initContainers", resources={"requests": SIZE}) for name in ("i", "sidecar")),
        patch("resize", spec={"$setElementOrder/containers": [{"name": "b"}, {"name": "a"}]}), resize("c", image="c"),
        patch("resize", metadata={"labels": {"a": "a"}}), spec(containers=[{"name": "a", "resources": {"requests": {"cpu": "1"}}}]),
    ]),
    **cases("pod-resize-class", "pod", pod(), [resize(resources={"requests": SIZE})]),
    **cases("pod-resize-old-node", "pod", BURSTABLE, [resize(resources={"requests": {"cpu": "1"}})], (status(containerStatuses=state("a", running={})),)),
    **cases("pod-debugged", "pod", pod(), [
        *(patch("ephemeralcontainers", spec={"ephemeralContainers": new}) for new in ([DEBUGGER | {"image": "b"}], [DEBUGGER | {"name": "b"}], None)),
        patch("ephemeralcontainers", metadata={"labels": {"a": "a"}}, spec={"activeDeadlineSeconds": 1}), spec(ephemeralContainers=None),
    ], (patch("ephemeralcontainers", spec={"ephemeralContainers": [DEBUGGER]}),)),
    **cases("pod-status", "pod", pod(nodeName="a"), [
        status(observedGeneration=None), status(observedGeneration=-1), status(qosClass=None), status(qosClass="Guaranteed"), status(nominatedNodeName="b"),
        status(conditions=[{"type": "Ready", "observedGeneration": None}]), status(conditions=[{"type": "Ready", "observedGeneration": -1}]),
        status(podIP="10.1.0.1"), status(podIPs=[{"ip": "10.1.0.1"}]), status(podIP="10.1.0.2", podIPs=[{"ip": "10.1.0.1"}]),
        status(hostIP="10.1.0.2", hostIPs=[{"ip": "10.1.0.1"}]), status(resourceClaimStatuses=[{"name": "a"}]),
        patch("status", metadata={"labels": {"a": "a"}, "ownerReferences": [{"apiVersion": "v1", "kind": "A", "name": "a", "uid": "a"}]}),
    ], (status(observedGeneration=1, conditions=[{"type": "Ready", "status": "True", "observedGeneration": 1}]),)),
    **{
        name: story for policy in ("Never", "OnFailure", "Always")
        for name, story in cases(f"pod-ended-{policy.lower()}", "pod", {"spec": RUNNING["spec"] | {"restartPolicy": policy}}, RESTARTS, (ENDED,)).items()
    },
}
