"""Random lives of Services, budgets, quotas, volumes and owner references."""

from collections.abc import Iterator
from random import Random

from ..cluster import Json
from ..steps import TICK, Step, create, delete, edit, end, evict, hold, own, ready, set_image
from .parts import ON_SHARED, POLICIES, WEB, claim, make, node, one, pdb, pod, requests, some, template, walk, workload
from .workloads import mishap


def service(rng: Random) -> Iterator[Step]:
    def ports() -> list[Json]:
        every: list[Json] = [
            {"name": "a", "port": 80, "targetPort": "http"},
            {"name": "b", "port": 81, "appProtocol": "http"},
            {"name": "c", "port": 53, "protocol": "UDP"},
        ]
        return rng.sample(every, rng.randint(1, 2))

    def backend(n: int) -> Json:
        container = some(rng, 0.8, ports=[{"name": "http", "containerPort": one(rng, 8080, 8081)}])
        return pod(f"p{n}", "web", container, nodeName="$NS-a", **some(rng, 0.6, hostname=f"h{n}", subdomain="web"))

    it = "Service/"
    new = make("Service", selector=WEB, ports=ports(), **some(rng, 0.3, clusterIP="None", publishNotReadyAddresses=True))
    yield from [create(node("a")), create(new, *map(backend, range(3))), TICK]
    yield from walk(rng, 10, lambda n: [
        TICK, mishap(rng, n), mishap(rng, n), create(backend(n)), edit(it, "spec.ports", ports()),
        edit(it, "spec.publishNotReadyAddresses", n % 2 == 0), edit(it, "spec.selector", one(rng, WEB, {"app": "other"}, None)),
        edit(it, "spec.trafficDistribution", one(rng, "PreferClose", "PreferSameNode", None)), edit(it, "metadata.labels.tier", str(n)),
        delete("Endpoints/"), hold(it),
    ])
    yield from [delete(it, policy=rng.choice(POLICIES[:2])), ready(False), create(new)]


def budget(rng: Random) -> Iterator[Step]:
    def limit() -> Json:
        return {"minAvailable": None, "maxUnavailable": None, rng.choice(["minAvailable", "maxUnavailable"]): one(rng, 0, 1, 2, "34%", "100%")}

    kind = rng.choice(["Deployment", "ReplicaSet", "StatefulSet", "ReplicationController"])
    yield from [create(workload(kind, replicas=3)), TICK, create(pdb(**limit(), **some(rng, unhealthyPodEvictionPolicy="AlwaysAllow")))]
    yield from walk(rng, 12, lambda n: [
        TICK, TICK, *[evict("Pod/", n)] * 4, mishap(rng, n), ready(False, n), edit("PodDisruptionBudget/", "spec", limit()),
        edit(f"{kind}/", "spec.replicas", rng.randint(3, 5)), set_image("Deployment/", "v2"),
        rng.choice([create(pdb("all", selector={}, **limit())), delete(f"{kind}/", policy=rng.choice(POLICIES))]),
    ])


def quota(rng: Random) -> Iterator[Step]:
    def name() -> str:
        """Never taken: Kubernetes charges a quota for a create that then fails."""
        return f"n{rng.randrange(10**6)}"

    def consumer(n: int) -> Json:
        helper = {"name": "init", "image": "v1"} | requests(rng.randint(1, 3)) | some(rng, restartPolicy="Always")
        extras = some(rng, 0.3, activeDeadlineSeconds=3000, priorityClassName="twin-1", initContainers=[helper])
        return pod(name(), "web", requests(rng.randint(1, 2)) if n % 4 else None, **extras)

    limits = {"pods": "3", "count/pods": "4", "requests.cpu": "6", "memory": "7Gi", "services": "2", "services.nodeports": "2"}
    limits |= {"requests.storage": "4Gi", "$NS.storageclass.storage.k8s.io/persistentvolumeclaims": "1", "count/replicasets.apps": "1"}
    scope = {"scopeName": one(rng, "Terminating", "NotTerminating", "BestEffort", "NotBestEffort", "PriorityClass"), "operator": "Exists"}
    by_class = {"scopeName": "PriorityClass", "operator": one(rng, "In", "NotIn"), "values": ["twin-1"]}
    scoped = make("ResourceQuota", "scoped", hard={"pods": "2"}, scopeSelector={"matchExpressions": [one(rng, scope, scope, by_class)]})
    yield create(make("ResourceQuota", "all", hard=some(rng, 0.7, **limits)), scoped)
    yield from walk(rng, 14, lambda n: [
        *[create(consumer(n))] * 5, TICK, TICK, end(n % 2, n), *[delete("Pod/|Service/|Persistent|Replica", n)] * 2,
        create(make("Service", name(), type=one(rng, "ClusterIP", "NodePort"), ports=[{"name": f"p{p}", "port": 80 + p} for p in range(1 + n % 2)])),
        edit("Service/", "spec.type", one(rng, "ClusterIP", "NodePort"), n), edit("Pod/", "spec.activeDeadlineSeconds", 2000, n),
        create(claim(name(), 1 + n % 3)), create(workload("ReplicaSet", replicas=0) | {"metadata": {"name": name()}}),
        edit("ResourceQuota/", "spec.hard.pods", str(n % 5), n),
        create(make("LimitRange", limits=[{"type": "Container", "default": {"cpu": "2", "memory": "2Gi"}}])),
    ])


def garbage(rng: Random) -> Iterator[Step]:
    """Owners among ConfigMaps. All references block, and one path joins two objects: otherwise the order of deletions would show."""
    yield create(*(make("ConfigMap", f"c{n}") for n in range(6)))
    pairs = [(later, rng.randrange(later)) for later in range(1, 6)]
    edges = [pair if rng.random() < 0.7 else pair[::-1] for pair in pairs]
    owners = (own(f"ConfigMap/c{child}", f"ConfigMap/c{parent}", blockOwnerDeletion=True) for child, parent in edges)
    yield sum(owners, hold("ConfigMap/", rng.randrange(6)) + hold("ConfigMap/", rng.randrange(6)))
    yield from walk(rng, 7, lambda n: [
        *[delete("ConfigMap/", n % 3, rng.choice(POLICIES))] * 3, delete("ConfigMap/", n, "Foreground"),
        hold("ConfigMap/.*held", n, held=False), edit("ConfigMap/", "metadata.ownerReferences", None, n), create(make("ConfigMap", f"c{n % 6}")),
    ])


def volumes(rng: Random) -> Iterator[Step]:
    def volume(size: int) -> Json:
        return make(
            "PersistentVolume", f"$NS-{size}", storageClassName="$NS", capacity={"storage": f"{size}Gi"}, hostPath={"path": "/twin"},
            accessModes=["ReadWriteOnce", "ReadWriteMany"][: rng.randint(1, 2)],
            **some(rng, 0.15, claimRef={"namespace": "$NS", "name": f"c{size - 1}"}, volumeMode="Block"),
        )

    def wish(n: int) -> Json:
        return claim(f"c{n % 3}", rng.randint(1, 3), **some(rng, 0.2, volumeName=f"$NS-{1 + n % 4}", accessModes=["ReadWriteMany"]))

    mode = one(rng, "Immediate", "WaitForFirstConsumer")
    yield create(make("StorageClass", "$NS") | {"provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": mode}, *map(volume, range(1, 5)))
    yield create(wish(0))
    yield from walk(rng, 10, lambda n: [
        *[create(wish(n)), create(pod(f"p{n}", nodeSelector=ON_SHARED, volumes=[{"name": "data", "persistentVolumeClaim": {"claimName": f"c{n % 2}"}}]))] * 2,
        create(pod(f"e{n}", nodeSelector=ON_SHARED, volumes=[{"name": "data", "ephemeral": {"volumeClaimTemplate": {"spec": claim("")["spec"]}}}])),
        TICK, end(0, n), delete("Pod/", n), delete("PersistentVolumeClaim/", n), delete("PersistentVolume/", n),
        edit("PersistentVolume/", "spec.claimRef", None, n),
    ])


def namespace(rng: Random) -> Iterator[Step]:
    """Kubernetes returns to a terminating namespace after half of its pods' grace period, or after 8 s for finalizers."""
    pods = template(terminationGracePeriodSeconds=14)
    contents = [
        workload(rng.choice(["Deployment", "StatefulSet", "ReplicationController"]), replicas=2, template=pods),
        pod("bare", "other", terminationGracePeriodSeconds=14), make("Service", selector=WEB, ports=[{"port": 80}]), claim("data"),
        make("ResourceQuota", hard={"configmaps": "5"}), make("ServiceAccount"),
    ]
    yield from [create(make("ConfigMap"), *rng.sample(contents, 3)), TICK]
    yield from walk(rng, 1, lambda n: [hold("ConfigMap/|PersistentVolumeClaim/", n), hold("Pod/", n), hold("Namespace/"), end(0, n)])
    yield from [delete("Namespace/").waiting(6), create(make("ConfigMap", "late")), TICK, hold(r"\S+ \[\S*held", held=False)]
