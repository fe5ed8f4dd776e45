"""One scenario's part of one cluster: a namespace, and the nodes and volumes that are labelled with it."""

import json
import secrets
import time
from typing import Self

from .cluster import GLOBAL, LABEL, PROTECTED, VERSIONS, WATCHED, Cluster, Json, Mirror, path
from .view import View, is_ready

AUTOSCALER_PERIOD = 2  # Seconds.
COSTLY = ("Node", "PersistentVolume", "PersistentVolumeClaim", "HorizontalPodAutoscaler", "ResourceQuota")  # Even when nothing changes.


def is_unseen(it: Json) -> bool:
    """Whether the scheduler or the object's controller has yet to look at it."""
    meta, status = it["metadata"], it.get("status", {})
    if "deletionTimestamp" in meta:
        return False
    if it["kind"] == "Pod":
        return not it["spec"].get("nodeName") and not status.get("conditions")
    if it["kind"] == "Node":  # A new node has this taint.
        return is_ready(it) and any(taint["key"] == "node.kubernetes.io/not-ready" for taint in it["spec"].get("taints", []))
    return it["kind"] in ("Deployment", "ReplicaSet", "StatefulSet", "DaemonSet") and status.get("observedGeneration") != meta["generation"]


class World:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.namespace = f"twin-{secrets.token_hex(4)}"
        self.mirror = cluster.mirrors[self.namespace] = Mirror()
        self.aliases = {self.namespace: "$NS"}
        self.written: dict[str, int] = {}
        self.silent: set[str] = set()  # Nodes whose kubelet has stopped.
        self.cached = (0, View([], {}))

    def __enter__(self) -> Self:
        self.create({"kind": "Namespace", "metadata": {"name": "$NS"}})
        self.create({"kind": "ServiceAccount", "metadata": {"name": "default"}})
        return self

    def write(self, method: str, kind: str, name: str, body: Json, patch: str = "merge") -> int:
        """Replaces `$NS` by the namespace. Returns the status code, with 200 for every success."""
        body = json.loads(json.dumps(body).replace("$NS", self.namespace))
        code, answer = self.cluster.call(method, path(kind, self.namespace, name), body, patch)
        if answer.get("kind") in WATCHED:
            self.written[kind] = max(self.written.get(kind, 0), int(answer["metadata"].get("resourceVersion", 0)))
        self.mirror.changed = self.cluster.clock
        return 200 if code < 300 else code

    def create(self, new: Json) -> int:
        kind, meta = new["kind"], new["metadata"]
        if kind in GLOBAL:
            meta = meta | {"labels": {LABEL: "$NS"} | meta.get("labels", {})}
        return self.write("POST", kind, "", new | {"apiVersion": VERSIONS[kind], "metadata": meta})

    def patch(self, target: Json, body: Json, subresource: str = "", patch: str = "merge") -> int:
        return self.write("PATCH", target["kind"], f"{target['metadata']['name']}/{subresource}", body, patch)

    def delete(self, target: Json, **options: object) -> int:
        meta = target["metadata"]
        return self.write("DELETE", target["kind"], meta["name"], {"preconditions": {"uid": meta["uid"]}} | options)

    def objects(self, *kinds: str) -> list[Json]:
        return [it for it in list(self.mirror.objects.values()) if not kinds or it["kind"] in kinds]

    def view(self) -> View:
        if self.cached[0] != self.mirror.changes:
            self.cached = (self.mirror.changes, View(self.objects(), self.aliases))
        return self.cached[1]

    def quiet_for(self) -> float:
        """Seconds since the last change: fewer if more is expected, and 0 while the watches have not shown our own writes."""
        behind = any(self.cluster.seen[kind] < version for kind, version in self.written.items())
        grace = 10 if any(map(is_unseen, self.objects())) else AUTOSCALER_PERIOD if self.objects("HorizontalPodAutoscaler") else 0
        return 0 if behind else self.cluster.clock - self.mirror.changed - grace

    def wake(self) -> None:
        """Kubernetes leaves these kinds stale after some changes, until they change themselves."""
        for it in self.objects("PodDisruptionBudget", "DaemonSet", "StatefulSet", "Deployment", "ReplicaSet", "CronJob"):
            self.patch(it, {"metadata": {"labels": {"wake": secrets.token_hex(2)}}})
        for it in self.objects("Service"):  # Its labels would be copied.
            self.patch(it, {"metadata": {"annotations": {"wake": secrets.token_hex(2)}}})

    def __exit__(self, *_: object) -> None:
        """Deleting costs a fifth of a scenario, and its namespace more than all of it. So objects stay unless some would cause work."""
        if self.objects(*COSTLY) or self.view().select(r"Pod/.*\]$|Pod/web-\d \S*free"):  # Unscheduled, or in a StatefulSet's way.
            self.remove()
        del self.cluster.mirrors[self.namespace]

    def remove(self) -> None:
        for owned_too in (False, True, True):
            for it in self.view().objects:
                meta = it["metadata"]
                if it["kind"] != "Namespace" and (owned_too or not meta.get("ownerReferences")):
                    if meta.get("finalizers") or PROTECTED in meta.get("labels", {}):
                        self.patch(it, {"metadata": {"finalizers": None, "labels": {PROTECTED: None}}})
                    self.delete(it, gracePeriodSeconds=0, propagationPolicy="Background")
            time.sleep(1)
