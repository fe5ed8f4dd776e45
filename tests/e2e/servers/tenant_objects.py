"""Large objects of the kinds that a tenant can write. Their bulk is in annotations, long strings, or many short items."""

import random
from collections.abc import Callable
from typing import Any

Json = dict[str, Any]
# Builds the fields beside the metadata, from a source of randomness, the object's name, and a size between 0 and 1.
Builder = Callable[[random.Random, str, float], Json]


def names(most: int, size: float) -> list[str]:
    return [f"n{index}" for index in range(1 + int(most * size))]


def text(most: int, size: float) -> str:
    return "x" * int(most * size)


def annotations(rng: random.Random, size: float) -> Json:
    return rng.choice([{}, {"text": text(250_000, size)}, dict.fromkeys(names(8_000, size), "")])


def pod_spec(rng: random.Random, size: float) -> Json:
    container: Json = {"name": "main", "image": "busybox:1.36"}
    terms = [{"matchExpressions": [{"key": "a", "operator": "In", "values": names(40_000, size)}]}]
    bulk: list[Json] = [
        {"volumes": [{"name": name, "emptyDir": {}} for name in names(7_000, size)]},
        {"containers": [{**container, "name": name} for name in names(1_000, size)]},
        {"containers": [{**container, "env": [{"name": name} for name in names(10_000, size)]}]},
        {"containers": [{**container, "args": [text(1_000_000, size)]}]},
        {"tolerations": [{"key": name, "operator": "Exists"} for name in names(10_000, size)]},
        {"nodeSelector": dict.fromkeys(names(20_000, size), "")},
        {"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}},
    ]
    # The pods stay pending, so only the server holds them.
    return {"containers": [container], "nodeSelector": {"no": "such"}, **rng.choice(bulk)}


def template(rng: random.Random, name: str, size: float, restart_policy: str) -> Json:
    spec = {**pod_spec(rng, size), "restartPolicy": restart_policy}
    return {"metadata": {"labels": {"app": name}, "annotations": annotations(rng, size)}, "spec": spec}


def workload(**more: object) -> Builder:
    def build(rng: random.Random, name: str, size: float) -> Json:
        selector = {"matchLabels": {"app": name}}
        return {"spec": {"replicas": rng.choice([1, 10, 40]), "selector": selector, "template": template(rng, name, size, "Always"), **more}}

    return build


def job(rng: random.Random, name: str, size: float) -> Json:
    return {"spec": {"parallelism": rng.choice([1, 10, 40]), "template": template(rng, name, size, "Never")}}


def data(rng: random.Random, _: str, size: float) -> Json:
    return {"data": rng.choice([{"text": text(250_000, size) * 4}, dict.fromkeys(names(20_000, size), "")])}


def ports(size: float) -> list[Json]:
    return [{"name": name, "port": index + 1} for index, name in enumerate(names(3_000, size))]


def service(rng: random.Random, name: str, size: float) -> Json:
    bulk: list[Json] = [{"ports": ports(size)}, {"selector": dict.fromkeys(names(20_000, size), "")}]
    return {"spec": {"clusterIP": "None", "selector": {"app": name}, **rng.choice(bulk)}}


def endpoint_slice(_: random.Random, name: str, size: float) -> Json:
    endpoints = [{"addresses": [f"192.0.2.{last}" for last in range(1, 40)], "hostname": host} for host in names(990, size)]
    return {"addressType": "IPv4", "endpoints": endpoints, "ports": ports(size)}


def ingress(_: random.Random, name: str, size: float) -> Json:
    backend = {"service": {"name": name, "port": {"number": 80}}}
    paths = [{"path": f"/{path}", "pathType": "Prefix", "backend": backend} for path in names(4_000, size)]
    return {"spec": {"rules": [{"host": f"{name}.example", "http": {"paths": paths}}]}}


def selector(size: float) -> Json:
    return {"matchExpressions": [{"key": "app", "operator": "In", "values": names(40_000, size)}]}


def widget(rng: random.Random, _: str, size: float) -> Json:
    bulk: list[object] = [text(1_000_000, size), [{"a": 1}] * int(50_000 * size), [0] * int(300_000 * size), dict.fromkeys(names(20_000, size), 0)]
    return {"spec": {"bulk": rng.choice(bulk)}}


# By API version, resource and kind.
KINDS: dict[tuple[str, str, str], Builder] = {
    ("v1", "pods", "Pod"): lambda rng, _, size: {"spec": pod_spec(rng, size)},
    ("apps/v1", "replicasets", "ReplicaSet"): workload(),
    ("apps/v1", "deployments", "Deployment"): workload(),
    ("apps/v1", "statefulsets", "StatefulSet"): workload(podManagementPolicy="Parallel"),
    ("apps/v1", "daemonsets", "DaemonSet"): workload(),
    ("batch/v1", "jobs", "Job"): job,
    ("v1", "configmaps", "ConfigMap"): data,
    ("v1", "secrets", "Secret"): data,
    ("v1", "services", "Service"): service,
    ("discovery.k8s.io/v1", "endpointslices", "EndpointSlice"): endpoint_slice,
    ("networking.k8s.io/v1", "ingresses", "Ingress"): ingress,
    ("networking.k8s.io/v1", "networkpolicies", "NetworkPolicy"): lambda _, __, size: {"spec": {"podSelector": selector(size)}},
    ("policy/v1", "poddisruptionbudgets", "PodDisruptionBudget"): lambda _, __, size: {"spec": {"selector": selector(size)}},
    ("example.com/v1", "widgets", "Widget"): widget,
}
