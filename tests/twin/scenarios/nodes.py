"""Random scheduling, taints and node failures. Each scenario has its own nodes."""

from collections.abc import Iterator
from random import Random, randrange

from ..cluster import Json
from ..steps import FINISH, ONE_PENDING, TICK, Step, create, delete, edit, end, node_dies, node_reports, ready, taint
from .parts import HOST, OWN_NODES, PRIORITIES, RACK, WEB, make, node, one, pdb, pod, requests, some, template, toleration, walk, workload

FAILURES = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"]


def preferring(names: list[str]) -> Json:
    """Ranks the nodes, because schedulers break ties at random. The weights vary a little, so that a tie of total scores does not repeat."""
    terms = [
        {"weight": 100 - 28 * rank - randrange(8), "preference": {"matchExpressions": [{"key": HOST, "operator": "In", "values": [name]}]}}
        for rank, name in enumerate(names)
    ]
    return {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": terms}}


def placement(rng: Random) -> Iterator[Step]:
    def term() -> Json:
        selector = one(rng, *[{"matchLabels": WEB}] * 3, {"matchLabels": {"app": "db"}}, {"matchExpressions": [{"key": "app", "operator": "Exists"}]})
        return {"topologyKey": one(rng, HOST, RACK), "labelSelector": selector}

    def rule() -> object:
        soft = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": rng.randint(1, 100), "podAffinityTerm": term()}]}
        return one(rng, soft, {"requiredDuringSchedulingIgnoredDuringExecution": [term()]})

    def spread() -> Json:
        hard = {"whenUnsatisfiable": "DoNotSchedule"} | some(rng, 0.2, minDomains=3)
        policies = some(rng, 0.3, nodeTaintsPolicy="Honor", nodeAffinityPolicy="Ignore")
        return term() | policies | {"maxSkew": one(rng, 1, 1, 2)} | rng.choice([hard, hard, {"whenUnsatisfiable": "ScheduleAnyway"}])

    yield create(node("a", 4), node("b", 5), node("c", 7, "r2"), node("d", 3, "r2"))
    for number in range(9):
        container = requests(rng.randint(1, 2)) | some(rng, 0.2, ports=[{"containerPort": 80, "hostPort": 80}])
        affinity = preferring(rng.sample("abcd", 4)) | some(rng, 0.25, podAffinity=rule(), podAntiAffinity=rule())
        yield create(pod(
            f"p{number}", rng.choice(["web", "web", "db"]), container, affinity=affinity, priorityClassName=f"twin-{9 - number}",
            nodeSelector=OWN_NODES | ({RACK: "r1"} if rng.random() < 0.15 else {}), **some(rng, 0.6, topologySpreadConstraints=[spread()]),
        ))
        yield ONE_PENDING
        yield from walk(rng, number % 2, lambda n: [
            TICK, delete("Pod/p1"),  # With two terminating pods, a pending one would race with the second removal.
            delete("Pod/", n, gracePeriodSeconds=0), end(0, n), edit("Pod/", "metadata.labels.app", "db", n),
            taint(n, *rng.sample(["x:NoSchedule", "x:PreferNoSchedule"], n % 3)), edit("Node/", "spec.unschedulable", n % 3 > 0, n),
            edit("Node/", "metadata.labels", {RACK: one(rng, "r1", "r3", None)}, n),
        ])
    yield FINISH


def preemption(rng: Random) -> Iterator[Step]:
    """All priorities differ, so there is one right choice of victims."""
    low, high = rng.sample(PRIORITIES[:9], 9), rng.sample(PRIORITIES[9:], 3)
    yield create(node("a", 4), node("b", 4), node("c", 4))
    yield create(*(
        pod(f"low{value}", rng.choice(["web", "web", "db"]), requests(1 + at // 6), nodeName=f"$NS-{'abc'[at % 3]}", priorityClassName=f"twin-{value}")
        for at, value in enumerate(low)
    ))
    yield from [TICK, create(pdb(minAvailable=one(rng, 0, 0, 9, 9, 9, rng.randint(2, 6))))]
    for value in high:
        apart = {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": HOST, "labelSelector": {"matchLabels": {"app": "db"}}}]}
        affinity = preferring(rng.sample("abc", 3)) | some(rng, 0.2, podAntiAffinity=apart)
        yield create(pod(f"high{value}", "high", requests(rng.randint(1, 4)), nodeSelector=OWN_NODES, affinity=affinity, priorityClassName=f"twin-{value}"))
        yield FINISH


def taints(rng: Random) -> Iterator[Step]:
    def tolerations(keys: str) -> list[Json]:
        return [toleration(key, one(rng, None, 0, 3, 3000, 3000)) for key in keys] + [toleration(key) for key in FAILURES]

    yield create(node("a"))
    yield create(*(pod(f"p{n}", nodeName="$NS-a", tolerations=tolerations(rng.choice(["x", "xy", "xy"]))) for n in range(5)))
    yield TICK
    yield from walk(rng, 6, lambda n: [
        *[taint(0, *rng.sample(["x:NoExecute", "y:NoExecute"], n % 3)).waiting(4)] * 3,
        *[edit(r"Pod/\S+ \[v1", "spec.tolerations", tolerations("xy"), n).waiting(4)] * 2,
        create(pod(f"late{n}", nodeName="$NS-a", tolerations=tolerations("xy"))).waiting(4),
    ])
    yield TICK


def failures(rng: Random) -> Iterator[Step]:
    kind = rng.choice(["Deployment", "StatefulSet", "Job"])
    seconds = one(rng, 0, 2, 3000)
    pods = template(
        nodeSelector=OWN_NODES, affinity=preferring(["a"]), tolerations=[toleration(key, seconds) for key in FAILURES],
        restartPolicy="Never" if kind == "Job" else "Always",
    )
    new = workload(kind, template=pods, **some(rng, 0.5 * (kind == "Job"), podReplacementPolicy="Failed"))
    yield from [create(node("a"), node("b")), create(new, make("Service", selector=WEB, ports=[{"port": 80}]), pdb(minAvailable=1)), TICK]
    yield rng.choice([node_dies(0).waiting(70), node_reports(0).waiting(1) + ready(False).waiting(22), node_reports(0, "Ready", "DiskPressure")])
    yield TICK
    gone = node_dies(0) + delete("Node/")
    yield rng.choice([node_reports(0, "Ready").waiting(6), taint(0, "node.kubernetes.io/out-of-service:NoExecute").waiting(25), gone.waiting(75)])
    yield FINISH


def zone(rng: Random) -> Iterator[Step]:
    """The nodes of one zone fail in turn, until evictions stop or the whole zone is down. Then some recover."""
    names = "abcde"[: rng.randint(3, 5)]
    yield create(*(node(name, zone="all") for name in names))
    yield from [edit("Node/", "metadata.labels", {"node.kubernetes.io/exclude-disruption": ""}, rng.randrange(5))] * (rng.random() < 0.3)
    yield create(*(pod(name, nodeName=f"$NS-{name}", tolerations=[toleration(FAILURES[0], one(rng, 0, 0, 3000))]) for name in names))
    failing = range(rng.randint(3, len(names)))  # In the order of their names, because any order of a backlog is right.
    yield from (node_reports(pick).waiting(12) for pick in failing)
    yield Step("the zone's backlog is evicted", lambda _: 1, wait=10 * (len(names) - 2) * (len(failing) >= len(names) - 1))
    yield from (node_reports(pick, "Ready").waiting(22) for pick in rng.sample(failing, 2))
