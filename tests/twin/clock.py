"""Measures time by a control plane's progress, so that a slow one does not look settled."""

import time

from .cluster import Cluster, path
from .scenarios.parts import workload

PAUSE = 0.5  # Seconds between two probes.
PROMPT = 0.15  # A probe adds at most these seconds to the clock.


def start(cluster: Cluster) -> None:
    """A probe changes a ReplicaSet, and ends when the watch shows that its controller has seen the change."""
    cluster.create(path("ReplicaSet", "default"), workload("ReplicaSet", replicas=0) | {"apiVersion": "apps/v1"})

    def probe() -> None:
        began = time.monotonic()
        if cluster.mirrors:
            change = {"metadata": {"managedFields": [{}]}, "spec": {"minReadySeconds": int(cluster.clock / PAUSE)}}  # Untracked writes are cheaper.
            code, answer = cluster.call("PATCH", path("ReplicaSet", "default", "web"), change)
            if code != 200:
                raise ConnectionError(f"changing the probe: {answer}")
            while cluster.probed.get(timeout=120) < answer["metadata"]["generation"]:
                pass
        took = time.monotonic() - began
        cluster.latency = 0.7 * cluster.latency + 0.3 * took
        cluster.clock += PAUSE + min(took, PROMPT)

    cluster.repeat(probe, PAUSE)
