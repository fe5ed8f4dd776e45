"""Unusual values and changes that Kubernetes accepts. Most come from the cases of its validation and strategy tests."""

from typing import Any

from ...cluster import Json
from ..pod_samples import CLAIM, CONTAINER, WORKLOADS
from ..samples import METRIC, NETWORKING, PORTS, SAMPLES, TARGET
from ..write import Write
from .others import APPROVED, FAILED, REQUEST, approval
from .pods import pod, resize, state
from .story import Story, cases, meta, patch, spec, status
from .workloads import EARLY, LATE, conditions, job, template

POPULATOR = {"apiGroup": "twin.test", "kind": "A", "name": "a"}
INGRESS_CLASS = "kubernetes.io/ingress.class"
SHARES: Json = {"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"cpu": "1", "memory": "1Gi"}}


def created(name: str, kind: str, bodies: list[Json]) -> dict[str, Story]:
    return {f"{name}-{number}": Story(kind, [Write("create", body)]) for number, body in enumerate(bodies, 1)}


def container(**fields: Any) -> Json:
    return pod(containers=[CONTAINER | fields])


def limits(**item: Any) -> Json:
    return {"spec": {"limits": [item]}}


STORIES = {
    **created("odd-pod", "pod", [
        container(env=[{"name": "1 a:b"}]), container(lifecycle={"preStop": {"sleep": {"seconds": 0}}}),
        container(resources={"limits": {"hugepages-2Mi": "0", "cpu": "1"}}),
        pod(dnsConfig={"searches": ["_a.b", "."]}), pod(tolerations=[{"key": "a", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": -1}]),
        pod(containers=[CONTAINER | {"resources": {"claims": [{"name": "a", "request": "b"}]}}], resourceClaims=[{"name": "a", "resourceClaimName": "a"}]),
        pod(preemptionPolicy="Never"), pod(hostnameOverride="a", hostNetwork=True), pod(resources={"requests": {"cpu": "1"}}),
        container(restartPolicy="Never", restartPolicyRules=[{"action": "Restart", "exitCodes": {"operator": "In", "values": [1]}}]),
    ]),
    **created("odd-limit-range", "limitrange", [
        limits(type="twin.test/a", max={"a": "1"}), limits(type="Container", min={"cpu": "-1"}), limits(type="Pod", max={"twin.test/a": "500m"}),
        limits(type="Container", default={"twin.test/a": "2"}, defaultRequest={"twin.test/a": "1"}),
        limits(type="Pod", min={"cpu": "1"}, max={"cpu": "2"}, maxLimitRequestRatio={"cpu": "3"}),
    ]),
    **created("odd-quota", "resourcequota", [
        {"spec": {"hard": hard, "scopes": [scope]}} for hard, scope in [
            ({"twin.test/a": "1"}, "BestEffort"), ({"requests.hugepages-2Mi": "1Gi"}, "Terminating"), ({"pods": "1"}, "PriorityClass"),
            ({"cpu": "1"}, "CrossNamespacePodAffinity"), ({"requests.storage": "1"}, "VolumeAttributesClass"),
        ]
    ]),
    **created("odd-claim", "persistentvolumeclaim", [
        {"spec": CLAIM | source} for source in list[Json]([
            {"dataSource": POPULATOR}, {"dataSourceRef": POPULATOR}, {"dataSource": POPULATOR, "dataSourceRef": POPULATOR},
            {"dataSourceRef": POPULATOR | {"namespace": "a"}}, {"dataSource": POPULATOR | {"apiGroup": ""}},
        ])
    ]),
    **created("odd-slice", "endpointslice", [
        {"addressType": "IPv4", "ports": [{"port": 0}]}, {"addressType": "IPv4", "ports": [{}]},
        {"addressType": "FQDN", "endpoints": [{"addresses": ["a.b."]}]},
    ]),
    **created("odd-event", "event.events", [SAMPLES["events.k8s.io/v1", "Event"][0] | {"regarding": {"namespace": "a"}}]),
    **cases("relaxed-resize", "pod", container(resources=SHARES), [
        resize(resources={part: {"memory": "512Mi"} for part in SHARES}), resize(resources={part: {"cpu": "2"} for part in SHARES}),
    ]),
    **cases("relaxed-init-status", "pod", pod(), [status(initContainerStatuses=state("i", running={}))], (
        status(initContainerStatuses=state("i", terminated={"exitCode": 0})),
    )),
    **cases("relaxed-job", "job", job(completionMode="Indexed", completions=3, parallelism=2, backoffLimitPerIndex=1, maxFailedIndexes=1), [
        spec(completions=2), spec(parallelism=5), spec(maxFailedIndexes=None), spec(maxFailedIndexes=2), spec(suspend=True),
    ]),
    **cases("relaxed-job-status", "job", job(), [
        status(conditions=conditions("Complete"), completionTime=LATE), status(conditions=conditions("Suspended")), status(terminating=1),
    ], (status(startTime=EARLY, conditions=conditions("SuccessCriteriaMet")),)),
    **cases("relaxed-stateful-set", "statefulset", {"spec": WORKLOADS[0]}, [template(hostname="A_"), template(subdomain="A_"), spec(revisionHistoryLimit=-1)]),
    **cases("relaxed-daemon-set", "daemonset", {"metadata": {"annotations": {"deprecated.daemonset.template.generation": "5"}}, "spec": WORKLOADS[0]}, [
        template(hostname="a"), patch("status", metadata={"annotations": None}),
    ]),
    **cases("relaxed-autoscaler", "horizontalpodautoscaler", {"spec": TARGET}, [
        spec(scaleTargetRef={"apiVersion": "v1", "kind": "ReplicationController"}), spec(metrics=[METRIC]), spec(scaleTargetRef={"name": "b"}),
    ]),
    **cases("relaxed-ingress", "ingress", SAMPLES[NETWORKING, "Ingress"][0], [
        meta(annotations={INGRESS_CLASS: "a"}), spec(ingressClassName=None),
        spec(defaultBackend={"service": None, "resource": {"kind": "A", "name": "a"}}),
    ]),
    **cases("relaxed-service", "service", {"spec": {"clusterIP": "None", "ports": PORTS}}, [
        spec(ipFamilyPolicy="PreferDualStack"), spec(ipFamilyPolicy="SingleStack"), spec(ipFamilies=["IPv6", "IPv4"]), spec(ports=None),
    ]),
    **cases("relaxed-request", "certificatesigningrequest", REQUEST, [
        status(conditions=[APPROVED, FAILED]), approval(APPROVED, FAILED), status(conditions=[APPROVED, {"type": "A", "status": "Unknown"}]),
    ], (approval(APPROVED),)),
    **cases("relaxed-node", "node", {}, [spec(podCIDRs=["10.1.0.0/24", "10.2.0.0/24"]), spec(podCIDRs=["10.1.0.0/24", "fd00::/64"])]),
    **cases("relaxed-namespace", "namespace", {}, [Write("update", [{"op": "add", "path": "/spec/finalizers", "value": ["a"]}], "finalize")]),
}
