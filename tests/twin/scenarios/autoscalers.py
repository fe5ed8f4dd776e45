"""Random lives of autoscalers. Windows and periods are zero or outlast the scenario, so the outcome does not depend on timing."""

from collections.abc import Iterator
from random import Random

from ..cluster import Json
from ..steps import TICK, Step, create, delete, edit, ready, scrape
from .parts import make, one, requests, some, template, walk, workload

TYPES = ["Resource", "ContainerResource", "Pods", "Object", "External"]


def metric(rng: Random, kind: str) -> Json:
    """A pod's sample of 500 is about on target."""
    average, resource = {"type": "AverageValue", "averageValue": "500m"}, rng.choice(["cpu", "cpu", "memory"])
    amount = average | {"averageValue": "700m" if resource == "cpu" else "700Mi"}
    usage = {"name": resource, "target": one(rng, {"type": "Utilization", "averageUtilization": one(rng, 40, 60)}, amount)}
    total = {"metric": {"name": "load"}, "target": one(rng, average, {"type": "Value", "value": "1500m"})}
    sources = {
        "Resource": usage,
        "ContainerResource": usage | {"container": "main"},
        "Pods": total | {"target": average},
        "Object": total | {"describedObject": {"apiVersion": "v1", "kind": "Service", "name": "web"}},
        "External": total,
    }
    return {"type": kind, kind[0].lower() + kind[1:]: sources[kind]}


def scaling_rules(rng: Random) -> Json:
    policies = [{"type": kind, "value": value, "periodSeconds": 1800} for kind, value in [("Pods", rng.randint(1, 4)), ("Percent", one(rng, 34, 100))]]
    rules = {"stabilizationWindowSeconds": one(rng, 0, 0, 0, 3600), "policies": rng.sample(policies, rng.randint(1, 2))}
    return rules | some(rng, 0.3, selectPolicy=one(rng, "Min", "Min", "Disabled"), tolerance="0.3")


def autoscaler(rng: Random) -> Iterator[Step]:
    def load() -> Step:
        level = rng.choice([0, 210, 370, 520, 640, 930, 1700])
        values = [None if rng.random() < 0.1 else level + rng.randrange(40) for _ in range(8)]
        return scrape(values, [] if rng.random() < 0.1 else [level, 2 * level + 7])

    it = "HorizontalPodAutoscaler/"
    pods = template(containers=[{"name": name, "image": "v1"} | requests(1) for name in ("main", "side")])
    # A StatefulSet, because the pods that it removes, and so the samples that remain, are the same on both sides.
    yield from [create(workload("StatefulSet", replicas=rng.randint(1, 4), podManagementPolicy="Parallel", template=pods)), TICK]
    yield load() + create(make(
        "HorizontalPodAutoscaler", scaleTargetRef={"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "web"}, maxReplicas=rng.randint(3, 7),
        metrics=[metric(rng, kind) for kind in rng.sample(TYPES, rng.choice([1, 1, 2]))],
        **some(rng, minReplicas=2, behavior={"scaleUp": scaling_rules(rng), "scaleDown": scaling_rules(rng)}),
    ))
    for _ in range(3):
        yield TICK
        yield from walk(rng, rng.randint(0, 1), lambda n: [
            ready(False, n), ready(False, n), edit(it, "spec.maxReplicas", 3 + n % 4), edit(it, "spec.minReplicas", 1 + n % 3),
        ])
        yield load()
    yield rng.choice([TICK, edit("StatefulSet/", "spec.replicas", 0), delete("StatefulSet/")])
