"""Random lives of workloads."""

from collections.abc import Iterator
from datetime import date
from random import Random

from ..cluster import Json
from ..steps import FINISH, RUNNING, TICK, Step, create, delete, edit, end, evict, hold, ready, set_image, taint
from .parts import OWN_NODES, POLICIES, WEB, any_node, claim, make, one, pod, rolling, some, template, walk, workload

IMAGES = ["v1", "v2", "v3", "bad"]  # Going back to an earlier one is a rollback.
MONTH = (date.today().month + 5) % 12 + 1  # Half a year away: no CronJob becomes due by itself.


def mishap(rng: Random, n: int) -> Step:
    relabel = edit("Pod/", "metadata.labels.app", one(rng, "web", "other", "other"), n)
    return rng.choice([ready(False, n), ready(False, n), ready(True, n), end(1, n), end(0, n), delete("Pod/", n), relabel])


def rebirth(rng: Random, it: Json) -> list[Step]:
    """Deletes a workload and creates it again, which adopts what was orphaned."""
    return [delete(f"{it['kind']}/web ", policy=rng.choice(POLICIES)), TICK, create(it), TICK]


def deployment(rng: Random) -> Iterator[Step]:
    def strategy() -> object:
        surge = rolling(maxSurge=one(rng, 1, 3, "25%", "100%"), maxUnavailable=one(rng, 0, 1, "50%"))
        return one(rng, surge, surge, rolling(maxSurge=0, maxUnavailable=one(rng, 2, "10%")), {"type": "Recreate", "rollingUpdate": None})

    it = "Deployment/"
    new = workload("Deployment", replicas=rng.randint(2, 5), strategy=strategy(), **some(rng, revisionHistoryLimit=rng.randint(0, 1)))
    yield from [create(new), TICK, set_image(it, rng.choice(IMAGES[1:]))]
    yield from walk(rng, 10, lambda n: [
        TICK, TICK, TICK, mishap(rng, n),
        *[set_image(it, rng.choice(IMAGES)), edit(it, "spec.replicas", rng.randint(0, 7))] * 2,
        edit(it, "spec.paused", n % 3 > 0),
        edit(it, "spec.strategy", strategy()),
    ])
    yield from [edit(it, "spec.paused", False), TICK, *rng.choice([[FINISH], rebirth(rng, new)])]


def shrinking(rng: Random) -> Iterator[Step]:
    """A Deployment is scaled down during a rollout that cannot finish, or by the write that starts it."""
    it, before = "Deployment/", rng.randint(4, 10)
    after, strategy = rng.randint(1, before // 2 + 1), rolling(maxSurge="25%", maxUnavailable=one(rng, 0, "25%"))
    yield from [create(workload("Deployment", replicas=before, strategy=strategy)), TICK]
    if rng.random() < 0.6:
        yield from [set_image(it, "bad"), TICK, edit(it, "spec.replicas", after)]
    else:
        yield edit(it, "spec", {"replicas": after, "template": template(container={"image": "bad"})})


def replicaset(rng: Random) -> Iterator[Step]:
    new = workload(rng.choice(["ReplicaSet", "ReplicationController"]), replicas=3)
    yield from [create(new), TICK]
    yield from walk(rng, 10, lambda n: [
        TICK, mishap(rng, n), mishap(rng, n),
        edit("Replica", "spec.replicas", rng.randint(0, 4)),
        edit("Pod/", "metadata.annotations", {"controller.kubernetes.io/pod-deletion-cost": str(n - 30)}, n),
        edit("Pod/", "metadata.ownerReferences", None, n),
        create(pod(f"stray{n}", nodeSelector={"no": "where"})),
    ])
    yield from rebirth(rng, new)


def statefulset(rng: Random) -> Iterator[Step]:
    def retention() -> Json:
        return {"whenDeleted": one(rng, "Retain", "Delete"), "whenScaled": one(rng, "Retain", "Delete")}

    it = "StatefulSet/"
    new = workload(
        "StatefulSet", replicas=3, serviceName="web", podManagementPolicy=one(rng, "OrderedReady", "Parallel"),
        volumeClaimTemplates=[claim("data")], persistentVolumeClaimRetentionPolicy=retention(),
        **some(rng, revisionHistoryLimit=rng.randint(0, 1)),
    )
    yield from [create(new), FINISH]
    yield from walk(rng, 12, lambda n: [
        TICK, TICK, TICK, FINISH, mishap(rng, n),
        *[set_image(it, rng.choice(IMAGES)), edit(it, "spec.replicas", rng.randint(0, 4))] * 2,
        edit(it, "spec.updateStrategy", one(rng, rolling(partition=n % 4), {"type": "OnDelete", "rollingUpdate": None})),
        edit(it, "spec.persistentVolumeClaimRetentionPolicy", retention()),
        rng.choice([edit(it, "spec.ordinals.start", n % 3), delete("PersistentVolumeClaim/", n)]),
    ])
    yield from rebirth(rng, new)


def unavailable(rng: Random) -> Iterator[Step]:
    """A StatefulSet that may update several pods at once."""

    def strategy() -> Json:
        return rolling(maxUnavailable=one(rng, 1, 2, 2, 3, "10%", "50%", "100%"), partition=one(rng, 0, 0, 1, 2))

    it, policy = "StatefulSet/", one(rng, "OrderedReady", "Parallel")
    yield create(workload("StatefulSet", replicas=rng.randint(3, 5), podManagementPolicy=policy, updateStrategy=strategy()))
    yield from [FINISH, set_image(it, rng.choice(IMAGES[1:]))]
    yield from walk(rng, 8, lambda n: [
        *[TICK] * 5, mishap(rng, n), edit(it, "spec.replicas", rng.randint(2, 5)), edit(it, "spec.updateStrategy", strategy()),
    ])


def daemonset(rng: Random) -> Iterator[Step]:
    """A rollout may take nodes in any order. So either the nodes that wait for it are alike, or it takes all at once."""

    def strategy(limit: object) -> Json:
        return rng.choice([rolling(maxSurge=limit, maxUnavailable=0), rolling(maxSurge=0, maxUnavailable=limit)])

    it, limit = "DaemonSet/", one(rng, 1, 2, "50%", 99, 99, 99)
    new = workload("DaemonSet", template=template(nodeSelector=OWN_NODES | WEB), updateStrategy=strategy(limit), **some(rng, revisionHistoryLimit=1))
    yield from [create(*[any_node()] * 3), create(new), TICK]
    if limit == 99:
        yield from walk(rng, 12, lambda n: [
            TICK, TICK, FINISH, *[mishap(rng, n), set_image(it, rng.choice(IMAGES))] * 2,
            edit(it, "spec.updateStrategy", strategy(limit)),
            taint(n, *rng.sample(["x:NoSchedule", "x:NoExecute"], n % 2)),
            rng.choice([edit("Node/", "metadata.labels.app", one(rng, "web", "other"), n), create(any_node())]),
        ])
    else:
        yield from [ready(False)] * rng.randint(0, 1)
        yield set_image(it, rng.choice(["v2", "v2", "bad"]))
        yield from walk(rng, 6, lambda n: [TICK, TICK, TICK, ready(False, n), delete(r"Pod/\S+ \[v1", n), create(any_node())])
        yield FINISH
    yield from rebirth(rng, new)


def job(rng: Random) -> Iterator[Step]:
    spec: Json = {"parallelism": rng.randint(1, 3), "completions": one(rng, None, 2, 4), "backoffLimit": one(rng, 1, 3, 6)}
    actions = ["FailJob", "Ignore", "Count"]
    if indexed := rng.random() < 0.5:
        success = one(rng, {"succeededCount": 2}, {"succeededIndexes": "0"}, {"succeededIndexes": "1-2", "succeededCount": 1})
        spec |= {"completionMode": "Indexed", "completions": 4} | some(rng, successPolicy={"rules": [success]})
    if indexed and rng.random() < 0.5:
        spec |= {"backoffLimitPerIndex": rng.randint(0, 1), "backoffLimit": None} | some(rng, maxFailedIndexes=1)
        actions.append("FailIndex")
    rules = [
        {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]},
        {"action": rng.choice(actions), "onExitCodes": {"operator": one(rng, "In", "NotIn"), "values": [42]}},
    ]
    styles: list[Json] = [{}, {"podFailurePolicy": {"rules": rules}}, {"podReplacementPolicy": "Failed"}]
    if "backoffLimitPerIndex" not in spec:
        styles.append({"template": template(restartPolicy="OnFailure")})
    yield from [create(workload("Job", **spec | rng.choice(styles) | some(rng, 0.15, suspend=True, ttlSecondsAfterFinished=0))), TICK]
    yield from walk(rng, 16, lambda n: [
        TICK, TICK, TICK, TICK, end(0, n), end(0, n), end(1, n), end(42, n), ready(False, n, restarts=1),
        ready(False, n),  # Only unready pods are deleted: their back-off counts from long ago.
        *[rng.choice([delete, evict])(RUNNING + "(?!,ready)", n)] * 3,
        edit("Job/", "spec.suspend", n % 3 == 0), edit("Job/", "spec.suspend", False),
        edit("Job/", "spec", {"parallelism": 3 + n % 3, "completions": 3 + n % 3} if indexed else {"parallelism": n % 4}),
    ])
    yield from [delete("Job/", policy=rng.choice(POLICIES)), TICK]


def first_run(**spec: object) -> list[Step]:
    new = make("CronJob", "web", schedule=f"0 0 1 {MONTH} *", jobTemplate={"spec": workload("Job", backoffLimit=0)["spec"]}, **spec)
    return [create(new), edit("CronJob/", "status.lastScheduleTime", "2020-01-01T00:00:00Z")]


def next_run(hour: int) -> Step:
    """Moving the yearly schedule to a later hour makes a run due. Kubernetes notices that with the next change."""
    return edit("CronJob/", "spec.schedule", f"0 {hour} 1 {MONTH} *") + edit("CronJob/", "metadata.labels.wake", str(hour))


def cronjob(rng: Random) -> Iterator[Step]:
    it = "CronJob/"
    limits = some(rng, 0.7, successfulJobsHistoryLimit=rng.randint(0, 1), failedJobsHistoryLimit=rng.randint(0, 1))
    yield from first_run(concurrencyPolicy=one(rng, "Allow", "Forbid", "Replace"), **limits)
    for hour in range(1, 4):
        yield TICK
        yield from walk(rng, 2, lambda n: [
            end(0, n), end(0, n), end(1, n), hold("Job/", n), delete("Job/", n, rng.choice(POLICIES)),
            edit(it, "spec.suspend", n % 2 == 0), edit(it, "spec.startingDeadlineSeconds", one(rng, 60, None)),
        ])
        yield next_run(hour)
    yield from [delete(it, policy=rng.choice(POLICIES)), TICK]
