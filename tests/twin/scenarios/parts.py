"""The objects and choices that scenarios are made of."""

from collections.abc import Callable, Iterator
from random import Random

from .. import kubelet
from ..cluster import LABEL, Json
from ..steps import Step

SHARED = "twin-shared"  # The node of all scenarios that do nothing to nodes.
PRIORITIES = range(12)
OWN_NODES = {LABEL: "$NS"}
ON_SHARED = {LABEL: SHARED}
WEB = {"app": "web"}
POLICIES = ["Background", "Foreground", "Orphan"]
HOST, RACK = "$NS/host", "$NS/rack"  # Topology keys that the nodes of other scenarios lack.


def one(rng: Random, *values: object) -> object:
    return rng.choice(values)


def some(rng: Random, chance: float = 0.4, **fields: object) -> Json:
    return {name: value for name, value in fields.items() if rng.random() < chance}


def walk(rng: Random, count: int, moves: Callable[[int], list[Step]]) -> Iterator[Step]:
    """`moves` gets a number to pick targets by. A move that is listed twice is twice as likely."""
    for _ in range(count):
        yield rng.choice(moves(rng.randrange(60)))


def make(kind: str, name: str = "web", **spec: object) -> Json:
    return {"kind": kind, "metadata": {"name": name}} | ({"spec": spec} if spec else {})


def template(app: str = "web", container: Json | None = None, **spec: object) -> Json:
    """Only a pod with a `nodeSelector` passes through the scheduler."""
    placed = {} if "nodeSelector" in spec else {"nodeName": SHARED}
    main = {"name": "main", "image": "v1"} | (container or {})
    usual = {"containers": [main], "automountServiceAccountToken": False, "terminationGracePeriodSeconds": 900}
    return {"metadata": {"labels": {"app": app}}, "spec": usual | placed | spec}


def pod(name: str, app: str = "web", container: Json | None = None, **spec: object) -> Json:
    return template(app, container, **spec) | {"kind": "Pod", "metadata": {"name": name, "labels": {"app": app}}}


def workload(kind: str, **spec: object) -> Json:
    selector = WEB if kind == "ReplicationController" else {"matchLabels": WEB}
    usual: Json = {"template": template(restartPolicy="Never")} if kind == "Job" else {"selector": selector, "template": template()}
    return make(kind, "web", **usual | spec)


def pdb(name: str = "web", **spec: object) -> Json:
    return make("PodDisruptionBudget", name, **{"selector": {"matchLabels": WEB}} | spec)


def claim(name: str, size: int = 1, **spec: object) -> Json:
    usual: Json = {"storageClassName": "$NS", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": f"{size}Gi"}}}
    return make("PersistentVolumeClaim", name, **usual | spec)


def node(name: str, cpu: int = 8, rack: str = "r1", zone: str = "") -> Json:
    """By default in a zone of its own, so that the failures of other nodes do not delay its evictions."""
    return kubelet.node({"name": f"$NS-{name}", "labels": {HOST: name, RACK: rack, "topology.kubernetes.io/zone": f"$NS-{zone or name}"}}, cpu)


def any_node() -> Json:
    """Interchangeable with its like: a DaemonSet may update nodes in any order."""
    return kubelet.node({"generateName": "$NS-", "labels": WEB})


def requests(cpu: int) -> Json:
    return {"resources": {"requests": {"cpu": str(cpu), "memory": f"{cpu}Gi"}}}


def rolling(**limits: object) -> Json:
    return {"type": "RollingUpdate", "rollingUpdate": limits}


def toleration(key: str, seconds: object = None) -> Json:
    return {"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds}
