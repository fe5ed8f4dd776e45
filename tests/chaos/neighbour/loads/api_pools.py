"""Loads that hold the API server's memory and connections."""

import struct

from api import Server

from neighbour import objects
from neighbour.episode import Episode, load
from neighbour.sockets import flood, http2_gets, record_responses, record_streams

MAX_BODY = 3 << 20
MAX_GRPC_MESSAGE = 4_000_000
REVIEWS = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
ENCODINGS = ("application/vnd.kubernetes.protobuf", "application/json", "application/yaml")


def store_config_maps(it: Episode) -> str:
    """Returns the path of their list."""
    for index in range(it.size("megabytes", 10, 30)):
        it.prepare(objects.manifest("ConfigMap", f"{it.name}-{index}", data={"text": "x" * 1_000_000}))
    return it.tenant.path("ConfigMap")


def review(it: Episode) -> bytes:
    return it.server.head("POST", REVIEWS, {"Content-Type": "application/json", "Content-Length": str(MAX_BODY)})


@load
def announced_bodies(it: Episode) -> None:
    record_responses(it, flood(it, it.size("requests", 45, 500), review(it)), unfinished=True)
    it.hold()


@load
def unfinished_bodies(it: Episode) -> None:
    record_responses(it, flood(it, it.size("requests", 50, 400), review(it) + b" " * (MAX_BODY - 1)), unfinished=True)
    it.hold()


@load
def unfinished_grpc_messages(it: Episode) -> None:
    headers = {"Content-Type": "application/grpc", "Content-Length": str(MAX_GRPC_MESSAGE + 5)}
    message = struct.pack(">BI", 0, MAX_GRPC_MESSAGE) + bytes(MAX_GRPC_MESSAGE - 1)
    calls = it.size("calls", 30, 150)
    for caller in (Server(it.server.address, it.server.tls), it.server):
        head = caller.head("POST", "/caravel.cluster.v1.Objects/ApplyObject", headers)
        record_responses(it, flood(it, calls, head + message), unfinished=True)
    it.hold()


@load
def unfinished_headers(it: Episode) -> None:
    head = it.server.head("GET", "/version", {"X-Padding": "x" * it.size("bytes", 1000, 60_000)})
    record_responses(it, flood(it, it.size("connections", 500, 3000), head[:-4]), unfinished=True)
    it.hold()


@load
def unread_lists(it: Episode) -> None:
    path, lists = store_config_maps(it), it.size("lists", 10, 40)
    for encoding in ENCODINGS:
        record_responses(it, flood(it, lists, it.server.head("GET", path, {"Accept": encoding})))
    it.hold()


@load
def large_lists(it: Episode) -> None:
    """Whole lists, and first pages, each of which leaves a snapshot."""
    path = store_config_maps(it)
    for turn in it.turns():
        it.request("GET", path)
        it.request("PATCH", f"{path}/{it.name}-0", {"data": {"turn": str(turn)}})
        it.request("GET", f"{path}?limit=1")


@load
def unread_watches(it: Episode) -> None:
    """Every change of the object wakes them all, and they soon have no window left."""
    streams, tls = 200, it.cluster.lab.anonymous()
    tls.set_alpn_protocols(["h2"])
    text = "x" * it.size("bytes", 1000, 500_000)
    it.prepare(objects.manifest("ConfigMap", it.name))
    path = f"{it.tenant.path('ConfigMap')}?watch=true&labelSelector=app%3D{it.name}"
    requests = http2_gets(streams, "https", it.server.address, path, it.server.headers)
    record_streams(it, flood(it, it.size("connections", 10, 60), requests, tls=tls), streams)
    for turn in it.turns(0.25):
        it.api.write("PATCH", it.tenant.path("ConfigMap", it.name), {"data": {"text": f"{turn}{text}"}})
