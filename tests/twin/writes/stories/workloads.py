"""What may change in Jobs and other workloads."""

from typing import Any

from ...cluster import Json
from ..pod_samples import CLAIM, JOBS, LABELS, WORKLOADS
from ..write import Write
from .story import cases, meta, node_affinity, patch, spec, status

EARLY, LATE = "2020-01-01T00:00:00Z", "2021-01-01T00:00:00Z"
SAME_MEMORY = {"containers": [{"name": "a", "resources": {"requests": {"memory": "1073741824"}}}]}
GENERATION = "deprecated.daemonset.template.generation"


def template(**fields: Any) -> Write:
    return spec(template={"spec": fields})


def job(**fields: Any) -> Json:
    return {"spec": JOBS[0] | fields}


def conditions(*types: str) -> list[Json]:
    return [{"type": name, "status": "True"} for name in types]


def claims(**fields: Any) -> list[Json]:
    return [{"metadata": {"name": "v"}, "spec": CLAIM | fields}]


DIRECTIVES = [
    template(nodeSelector={"a": "a"}), template(tolerations=[{"operator": "Exists"}]), template(affinity=node_affinity({"a": "a"})), template(affinity={}),
    template(schedulingGates=[{"name": "a"}]), spec(template={"metadata": {"labels": {"a": "a"}, "annotations": {"a": "a"}}}),
    template(affinity={"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "a"}]}}),
    template(containers=[{"name": "a", "image": "b"}]), template(**SAME_MEMORY), spec(suspend=False, template={"spec": {"nodeSelector": {"a": "a"}}}),
]
COMPLETE = status(startTime=EARLY, completionTime=LATE, succeeded=1, conditions=conditions("SuccessCriteriaMet", "Complete"))
RESELECTED = spec(selector={"matchLabels": {"a": "a"}}, template={"metadata": {"labels": {"a": "a"}}})
SHARED = [template(**SAME_MEMORY), RESELECTED, spec(selector={"matchExpressions": []}), meta(annotations={"a": "a"}), meta(labels={"a": "a"})]
COLLISIONS = [status(collisionCount=count) for count in (3, 1, None)]

STORIES = {
    **cases("job-suspended", "job", job(suspend=True), DIRECTIVES),
    **cases("job-suspended-again", "job", job(suspend=True), [DIRECTIVES[0], status(startTime=LATE), status(startTime=None)], (status(startTime=EARLY),)),
    **cases("job", "job", job(completions=2), [
        DIRECTIVES[0], DIRECTIVES[5], template(**SAME_MEMORY), spec(completions=3, parallelism=3), spec(parallelism=3), spec(completionMode="Indexed"),
        spec(backoffLimit=1), spec(activeDeadlineSeconds=1), spec(ttlSecondsAfterFinished=1), spec(managedBy="twin.test/a"), spec(manualSelector=True),
        spec(podReplacementPolicy="Failed"), spec(selector=None), spec(template={"metadata": {"labels": None}}), meta(labels=None),
        spec(podFailurePolicy={"rules": []}),
    ]),
    **cases("job-indexed", "job", job(completionMode="Indexed", completions=2, parallelism=2, backoffLimitPerIndex=1), [
        spec(completions=3, parallelism=3), spec(completions=0, parallelism=0), spec(completions=3), spec(completions=None), spec(backoffLimitPerIndex=2),
        spec(maxFailedIndexes=1), spec(successPolicy={"rules": [{"succeededCount": 1}]}), status(succeeded=0), status(completedIndexes="5"),
        status(failedIndexes="0"), status(completedIndexes="1,0"),
    ], (status(succeeded=1, completedIndexes="0"),)),
    **cases("job-running", "job", job(), [
        status(failed=0), status(succeeded=0), status(startTime=None), status(startTime=LATE), status(ready=2), status(completionTime=LATE),
        status(conditions=conditions("Failed"), active=0), status(conditions=conditions("FailureTarget", "Failed")), status(completedIndexes="0"),
        status(conditions=conditions("FailureTarget", "SuccessCriteriaMet")),
    ], (status(startTime=EARLY, active=1, failed=1, succeeded=1),)),
    **cases("job-complete", "job", job(), [
        status(conditions=None), status(completionTime=EARLY), status(completionTime=None), status(active=1), status(terminating=1),
        status(conditions=conditions("Failed")), status(uncountedTerminatedPods={"failed": ["a"]}), spec(suspend=True),
    ], (COMPLETE,)),
    **cases("stateful-set", "statefulset", {"spec": WORKLOADS[0] | {"volumeClaimTemplates": claims()}}, [
        *SHARED, *COLLISIONS, spec(ordinals={"start": 1}), spec(revisionHistoryLimit=1), spec(minReadySeconds=1), spec(serviceName="a"),
        spec(podManagementPolicy="Parallel"), spec(persistentVolumeClaimRetentionPolicy={"whenScaled": "Delete"}),
        spec(updateStrategy={"type": "OnDelete", "rollingUpdate": None}), spec(volumeClaimTemplates=claims()),
        *(spec(volumeClaimTemplates=claims(resources={"requests": {"storage": size}})) for size in ("1073741824", "2Gi")),
        spec(volumeClaimTemplates=[claims()[0] | {"apiVersion": "v1", "kind": "PersistentVolumeClaim"}]),
    ], (status(collisionCount=2),)),
    **cases("deployment", "deployment", {"spec": WORKLOADS[0]}, [
        *SHARED, *COLLISIONS, spec(strategy={"type": "Recreate"}), patch("status", metadata={"labels": {"a": "a"}, "annotations": {"a": "a"}}),
    ], (status(collisionCount=2),)),
    **cases("daemon-set", "daemonset", {"spec": WORKLOADS[0]}, [
        *SHARED, *COLLISIONS, template(hostname="a"), meta(annotations=None), *(meta(annotations={GENERATION: value}) for value in ("0", "5", "a")),
    ], (status(collisionCount=2),)),
    **cases("replica-set", "replicaset", {"spec": WORKLOADS[0]}, SHARED),
    **cases("replication-controller", "replicationcontroller", {"spec": {"template": WORKLOADS[0]["template"]}}, [
        template(**SAME_MEMORY), spec(selector=LABELS | {"a": "a"}, template={"metadata": {"labels": {"a": "a"}}}), spec(selector=None), meta(labels=None),
    ]),
    **cases("cron-job", "cronjob", {"spec": {"schedule": "@daily", "jobTemplate": job()}}, [
        spec(schedule="TZ=UTC 0 * * * *"), spec(timeZone="Nowhere"), spec(jobTemplate={"spec": {"template": {"spec": SAME_MEMORY}}}),
    ]),
    **cases("revision", "controllerrevision", {"revision": 1, "data": {"a": 1}}, [patch(revision=2), patch(data={"a": 2}), patch(data={"a": 1.0})]),
}
