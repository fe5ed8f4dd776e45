"""The move from `kubectl apply` to `kubectl apply --server-side`, and applies that meet another manager's fields."""

from ...cluster import Json
from ..document import compact, merged
from ..pod_samples import CLAIM, JOBS, PLAIN, WORKLOADS
from ..samples import SAMPLES
from ..write import Write
from .story import Story, cases

LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"


def moved(api_version: str, kind: str, spec: Json) -> Story:
    manifest = {"apiVersion": api_version, "kind": kind, "metadata": {"name": "x"}, "spec": spec}
    annotated = merged(manifest, {"metadata": {"annotations": {LAST_APPLIED: compact(manifest)}}})
    apply = Write("apply", {"spec": spec}, manager="kubectl")
    return Story(kind.lower(), [Write("create", annotated, manager="kubectl-client-side-apply"), apply, apply])


def memory(amount: str) -> Json:
    return {"spec": {"containers": [{"name": "a", "image": "nginx", "resources": {"requests": {"memory": amount}}}]}}


VOLUME = merged(SAMPLES["v1", "PersistentVolume"][0], {"spec": {"claimRef": {"namespace": "a", "name": "a"}}})
STORIES = {
    "server-side-pod": moved("v1", "Pod", PLAIN),
    "server-side-job": moved("batch/v1", "Job", JOBS[0]),
    "server-side-claim": moved("v1", "PersistentVolumeClaim", CLAIM),
    "server-side-service": moved("v1", "Service", {"clusterIP": "", "ports": [{"port": 80}]}),
    "server-side-claim-templates": moved("apps/v1", "StatefulSet", WORKLOADS[0] | {"volumeClaimTemplates": [{"metadata": {"name": "v"}, "spec": CLAIM}]}),
    **cases("applied-unit", "pod", memory("1Gi"), [Write("apply", memory("1073741824"), manager="two")]),
    "applied-bound-volume": Story("persistentvolume", [
        Write("apply", VOLUME), Write("merge", {"spec": {"claimRef": {"uid": "a"}}}, manager="binder"), Write("apply", VOLUME),
    ]),
}  # fmt: skip
