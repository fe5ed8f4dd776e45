"""Loads that send little, and make the API server keep much: decoded objects, watch history and idle connections."""

import json

from api import Object

from neighbour import objects
from neighbour.episode import Episode, load
from neighbour.sockets import flood, http2_gets, record_responses, record_streams


def with_volumes(name: str, count: int) -> Object:
    """A workload without pods. Of all list items, a volume grows the most when it is decoded."""
    pod = objects.pod(name)
    pod["spec"]["volumes"] += [{"name": f"v{index}"} for index in range(count)]
    template = {key: pod[key] for key in ("metadata", "spec")}
    return objects.manifest("ReplicaSet", name, spec={"replicas": 0, "selector": {"matchLabels": {"app": name}}, "template": template})


@load
def small_patches_of_large_objects(it: Episode) -> None:
    """Each holds its decoded object until Raft has committed it."""
    volumes, patches = it.size("volumes", 1000, 7000), it.size("patches", 100, 400)
    it.prepare(with_volumes(it.name, volumes))
    connections = []
    for index in range(patches):
        body = json.dumps({"metadata": {"annotations": {"patch": str(index)}}}).encode()
        headers = {"Content-Type": "application/merge-patch+json", "Content-Length": str(len(body))}
        connections += flood(it, 1, it.server.head("PATCH", it.tenant.path("ReplicaSet", it.name), headers) + body)
    record_responses(it, connections, guard="409 Conflict")


@load
def decoded_objects(it: Episode) -> None:
    """The controllers decode each of them."""
    volumes = it.size("volumes", 1000, 7000)
    for index in range(it.size("objects", 10, 30)):
        it.create(with_volumes(f"{it.name}-{index}", volumes))
    it.hold()


@load
def history_of_many_kinds(it: Episode) -> None:
    """Each kind has a watch history, and each first page pins a snapshot. Short labels are large once they are parsed."""
    labels = {f"l{index}": "" for index in range(it.size("labels", 5000, 30_000))}
    specs: dict[str, Object] = {"ConfigMap": {}, "Secret": {}, "ServiceAccount": {}, "Lease": {}, "PodDisruptionBudget": {"spec": {}}}
    for kind, fields in specs.items():
        body = objects.manifest(kind, it.name, **fields)
        body["metadata"]["labels"] |= labels
        it.prepare(body)
    for turn in it.turns():
        for kind in specs:
            it.request("PATCH", it.tenant.path(kind, it.name), {"metadata": {"labels": {"turn": str(turn)}}})
        it.request("GET", f"{it.tenant.path('Pod')}?limit=1")


@load
def idle_connections(it: Episode) -> None:
    """Each keeps the buffer that its one request needed."""
    head = it.server.head("GET", "/version", {"X-Padding": "x" * it.size("bytes", 1000, 250_000)})
    record_responses(it, flood(it, it.size("connections", 2000, 6000), head))
    it.hold()


@load
def idle_watches(it: Episode) -> None:
    streams, tls = 250, it.cluster.lab.anonymous()
    tls.set_alpn_protocols(["h2"])
    terms = "".join(f",k{index}" for index in range(it.choice("terms", (0, 0, 50, 500))))
    path = f"{it.tenant.path('ConfigMap')}?watch=true&labelSelector=app%3D{it.name}{terms}"
    requests = http2_gets(streams, "https", it.server.address, path, it.server.headers)
    record_streams(it, flood(it, it.size("connections", 60, 270), requests, tls=tls), streams)
    it.hold()
