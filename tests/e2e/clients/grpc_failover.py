"""The example's watch misses and repeats no event while the leader fails. The arguments name the faults; grpc-guide.sh runs it."""

import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import grpc
from caravel.cluster.v1 import objects_pb2 as api
from caravel.cluster.v1.objects_pb2_grpc import ObjectsStub
from client import connect, retry_delay, watch

SERVERS = os.environ["CARAVEL_SERVERS"]
MAPS = {"resource": api.Resource(version="v1", resource="configmaps"), "namespace": "default"}
PATIENCE = 90  # Seconds.


class Watcher:
    """Runs the example's watch, whose first call goes to one given server, and whose later calls go to any."""

    def __init__(self, server: str, objects: ObjectsStub, fault: str) -> None:
        self.first = ObjectsStub(connect(server))
        self.later = objects
        self.calls = 0
        self.events: list[str] = []
        threading.Thread(target=self.run, args=[fault], daemon=True).start()

    def WatchObjects(self, request: Any) -> Any:
        self.calls += 1
        return (self.first if self.calls == 1 else self.later).WatchObjects(request)

    def run(self, fault: str) -> None:
        for change, item in watch(self, **MAPS, label_selector=f"fault={fault}"):
            self.events.append(f"{change} {item['metadata']['name']}" if item else change)

    def has(self, event: str) -> bool:
        return event in self.events


def lab(verb: str, *arguments: str) -> str:
    return subprocess.check_output([os.environ["CARAVEL"], "lab", verb, "--dir", os.environ["LAB"], *arguments], text=True)


def wait_for(subject: str, condition: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + PATIENCE
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited too long for {subject}"
        time.sleep(0.1)
    return result


def leader() -> str | None:
    return next((host["name"] for host in json.loads(lab("status", "--output=json"))["hosts"] if host["leader"]), None)


def create(objects: ObjectsStub, fault: str, number: int) -> bool:
    metadata = {"name": f"{fault}-{number:03}", "labels": {"fault": fault}}
    body = json.dumps({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata}).encode()
    try:
        objects.CreateObject(api.CreateObjectRequest(**MAPS, object=body), timeout=5)
    except grpc.RpcError as error:
        if error.code() != grpc.StatusCode.ALREADY_EXISTS:
            time.sleep(retry_delay(error))
            return False
    return True


def is_ready(server: str) -> bool:
    return not subprocess.run(["kubectl", "--server", server, "--request-timeout=5s", "get", "--raw=/readyz"], capture_output=True).returncode


def always_answers(objects: ObjectsStub) -> bool:
    """The channel calls its servers in turn, so these calls would reach each of them twice."""
    try:
        return all(objects.ListObjects(api.ListObjectsRequest(**MAPS, limit=1), timeout=5).objects for _ in range(6))
    except grpc.RpcError:
        return False


def rehearse(objects: ObjectsStub, fault: str) -> None:
    for server in SERVERS.split(","):
        wait_for(server, partial(is_ready, server))
    host = wait_for("a leader", leader)
    wait_for("the first write", partial(create, objects, fault, 0))
    watchers = [Watcher(server, objects, fault) for server in SERVERS.split(",")]
    for watcher in watchers:
        wait_for("the initial events", partial(watcher.has, "SYNCED"))
    calls = sum(watcher.calls for watcher in watchers)
    failure = threading.Thread(target=lab, args=[fault, host])
    count = 1
    after = 0
    while after < 20:
        wait_for("a write", partial(create, objects, fault, count))
        count += 1
        if count == 20:
            failure.start()
        after += count > 20 and not failure.is_alive()
    added = [f"ADDED {fault}-{number:03}" for number in range(count)]
    for watcher in watchers:
        wait_for(f"the last event after the fault {fault}", partial(watcher.has, added[-1]))
        assert watcher.events == ["RESET", added[0], "SYNCED", *added[1:]], watcher.events
    assert sum(watcher.calls for watcher in watchers) > calls, "no watch had to resume"
    wait_for("the channel to avoid the failed server", partial(always_answers, objects))
    lab(*{"pause": ["resume", host], "isolate": ["heal"]}.get(fault, ["start", host]))
    print(f"ok   {fault} {host}: a watch that began on each server got {count} events once and in order")


stub = ObjectsStub(connect(SERVERS))
for name in sys.argv[1:]:
    rehearse(stub, name)
