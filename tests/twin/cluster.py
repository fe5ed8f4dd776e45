"""A cluster's API, and a copy of its objects that watches keep current."""

import base64
import http.client
import json
import re
import ssl
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Self
from urllib.parse import urlsplit

Json = dict[str, Any]

GROUPS = {
    "v1": "Pod Service Endpoints ConfigMap ReplicationController ResourceQuota LimitRange ServiceAccount "
    "PersistentVolumeClaim PersistentVolume Node Namespace",
    "apps/v1": "Deployment ReplicaSet StatefulSet DaemonSet ControllerRevision",
    "autoscaling/v2": "HorizontalPodAutoscaler",
    "batch/v1": "Job CronJob",
    "policy/v1": "PodDisruptionBudget",
    "discovery.k8s.io/v1": "EndpointSlice",
    "storage.k8s.io/v1": "StorageClass",
    "scheduling.k8s.io/v1": "PriorityClass",
    "coordination.k8s.io/v1": "Lease",
}
VERSIONS = {kind: version for version, kinds in GROUPS.items() for kind in kinds.split()}
GLOBAL = {"Node", "Namespace", "PersistentVolume", "StorageClass", "PriorityClass"}
WATCHED = VERSIONS.keys() - {"PriorityClass", "Lease"}
PROTECTED = "protected"  # A policy refuses to delete what has this label with the value `twin`.
LABEL = "twin"  # On an object without a namespace: the namespace of its scenario.


def path(kind: str, namespace: str = "", name: str = "") -> str:
    root = "api" if VERSIONS[kind] == "v1" else "apis"
    within = f"/namespaces/{namespace}" if namespace and kind not in GLOBAL else ""
    ending = "es" if kind.endswith("ss") else "" if kind.endswith("s") else "s"
    return f"/{root}/{VERSIONS[kind]}{within}/{kind.lower()}{ending}/{name}".rstrip("/")


@dataclass(frozen=True)
class Samples:
    """Metrics in thousandths: one for each pod, and the series of an object or external metric."""

    pods: dict[str, int] = field(default_factory=dict)
    series: list[int] = field(default_factory=list)


@dataclass
class Mirror:
    """The objects of one scenario, by UID."""

    objects: dict[str, Json] = field(default_factory=dict)
    samples: Samples = Samples()
    changes: int = 0
    changed: float = 0  # On the cluster's clock.


class Cluster:
    over_http: "Cluster | None" = None  # A cluster that is called over gRPC has the same server here.

    def __init__(self, kubeconfig: Path, address: str = "") -> None:
        config = json.loads(subprocess.check_output(["kubectl", "--kubeconfig", kubeconfig, "config", "view", "--flatten", "--minify", "-o", "json"]))
        cluster, user = config["clusters"][0]["cluster"], config["users"][0]["user"]
        self.kubeconfig = kubeconfig
        self.address = address or urlsplit(cluster["server"]).netloc
        self.tls = ssl.create_default_context(cadata=base64.b64decode(cluster["certificate-authority-data"]).decode())
        with tempfile.NamedTemporaryFile(buffering=0) as file:
            file.write(b"\n".join(base64.b64decode(user[f"client-{part}-data"]) for part in ("certificate", "key")))
            self.tls.load_cert_chain(file.name)
        self.local = threading.local()
        self.mirrors: dict[str, Mirror] = {}
        self.seen = {kind: int(self.call("GET", f"{path(kind)}?limit=1")[1]["metadata"]["resourceVersion"]) for kind in WATCHED}
        self.probed: SimpleQueue[int] = SimpleQueue()  # This and the next two belong to clock.py.
        self.clock = 1.0
        self.latency = 0.0
        self.changes_leader = False
        self.leader_changes = 0
        self.failure: str | None = None

    def __enter__(self) -> Self:
        for kind in WATCHED:
            self.repeat(partial(self.watch, kind), 0.1)
        return self

    def __exit__(self, *_: object) -> None:
        self.failure = "the run has ended"

    def check(self) -> None:
        if self.failure:
            raise ConnectionError(f"{self.kubeconfig.parent.name}: {self.failure}")

    def repeat(self, task: Callable[[], None], pause: float) -> None:
        """Runs in the background. Five errors in a row fail the cluster's scenarios."""

        def loop() -> None:
            errors = 0
            while not self.failure:
                try:
                    task()
                    errors = 0
                except Exception as error:
                    errors += 1
                    if errors == 5:
                        self.failure = repr(error)
                time.sleep(pause + errors)

        threading.Thread(target=loop, daemon=True).start()

    def call(self, method: str, url: str, body: Json | None = None, patch: str = "merge") -> tuple[int, Json]:
        media = f"application/{patch}-patch+json" if method == "PATCH" else "application/json"
        return self.send(method, url, body and json.dumps(body).encode() or None, media)

    def send(self, method: str, url: str, body: bytes | None, media: str) -> tuple[int, Json]:
        if time.monotonic() > getattr(self.local, "stale", 0):  # Servers close idle connections.
            self.local.connection = http.client.HTTPSConnection(self.address, context=self.tls, timeout=90)
        self.local.stale = 0
        self.local.connection.request(method, url, body, {"Content-Type": media})
        response = self.local.connection.getresponse()
        answer = json.load(response)
        self.local.warnings = [re.sub(r"\\(.)", r"\1", header[len('299 - "') : -1]) for header in response.headers.get_all("Warning", [])]
        self.local.stale = time.monotonic() + 8
        return response.status, answer

    def create(self, url: str, body: Json) -> Json:
        code, answer = self.call("POST", url, body)
        if code != 201:
            raise ConnectionError(f"POST {url}: {answer}")
        return answer

    def watch(self, kind: str) -> None:
        connection = http.client.HTTPSConnection(self.address, context=self.tls)
        connection.request("GET", f"{path(kind)}?watch=1&allowWatchBookmarks=1&resourceVersion={self.seen[kind]}")
        for event in map(json.loads, connection.getresponse()):
            if event.get("type", "ERROR") == "ERROR":
                raise ConnectionError(f"watching {kind}: {event}")
            version = int(event["object"]["metadata"].pop("resourceVersion"))
            if event["type"] != "BOOKMARK":
                self.record(event["object"], event["type"] == "DELETED")
            self.seen[kind] = version

    def record(self, new: Json, is_deleted: bool) -> None:
        meta = new["metadata"]
        if new["kind"] == "ReplicaSet" and meta["namespace"] == "default":
            self.probed.put(new["status"].get("observedGeneration", 0))
        elif mirror := self.mirrors.get(meta.get("namespace") or meta.get("labels", {}).get(LABEL, "")):
            meta.pop("managedFields", None)
            for condition in new.get("status", {}).get("conditions") or []:
                condition.pop("message", None)  # That of a pending pod counts the nodes of all scenarios.
            if is_deleted:
                mirror.objects.pop(meta["uid"], None)
            elif mirror.objects.get(meta["uid"]) == new:
                return
            else:
                mirror.objects[meta["uid"]] = new
            mirror.changes += 1
            mirror.changed = self.clock
