"""One node with a namespace of its own: runs a pod there, follows its steps, and records what can be observed."""

import http.client
import json
import os
import re
import subprocess
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from datetime import datetime

from ..cluster import Cluster, Json, path
from . import table, view
from .view import Observations

PATIENCE = 120  # Seconds for one step.
QUIET = 2.5  # A status is recorded once it has not changed for this many seconds. The kubelet lists its containers every second.
DEFAULT_STEPS = [{"wait": view.ENDED}, {"status": "end"}, {"logs": "*"}]
PRELUDE = f'k() {{ timeout {PATIENCE} kubectl -n "$NS" "$@"; }}; on() {{ "$CARAVEL" lab exec "$NODE" -- "$@"; }}; set -o pipefail; '


def until(condition: Callable[[], object]) -> str:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        if time.monotonic() > deadline:
            return "never"
        time.sleep(0.3)
    return "reached"


class Side:
    def __init__(self, cluster: Cluster, node: str, namespace: str, digest: str) -> None:
        self.cluster, self.node, self.namespace = cluster, node, namespace
        status = cluster.call("GET", path("Node", name=node))[1]["status"]
        address = next(entry["address"] for entry in status["addresses"] if entry["type"] == "InternalIP")
        self.placeholders = {"%NS%": namespace, "%NODE-IP%": address, "%NODE%": node, "%DIGEST%": digest}
        self.pods: dict[str, Json] = {}
        self.changed: dict[str, float] = {}
        self.gone: set[str] = set()
        self.events: dict[str, list[Json]] = defaultdict(list)
        self.newest_event = (0.0, 0.0)  # When it happened, and when it arrived.
        self.create({"kind": "Namespace", "metadata": {"name": namespace}})
        until(lambda: cluster.call("GET", path("ServiceAccount", namespace, "default"))[0] == 200)
        for shared in table.objects():
            self.create(shared)
        for resource in ("pods", "events"):
            threading.Thread(target=self.follow, args=(self.get(f"{resource}?watch=1&timeoutSeconds=7200"),), daemon=True).start()

    def close(self) -> None:
        self.cluster.call("DELETE", path("Namespace", name=self.namespace))

    def get(self, resource: str) -> http.client.HTTPResponse:
        connection = http.client.HTTPSConnection(self.cluster.address, context=self.cluster.tls)
        connection.request("GET", f"/api/v1/namespaces/{self.namespace}/{resource}")
        return connection.getresponse()

    def create(self, written: Json, pod: str = "") -> None:
        text = json.dumps({"apiVersion": "v1", **written}).replace("%POD%", pod)
        for placeholder, value in self.placeholders.items():
            text = text.replace(placeholder, value)
        url = f"/api/v1/namespaces/{self.namespace}/secrets" if written["kind"] == "Secret" else path(written["kind"], self.namespace)
        self.cluster.create(url, json.loads(text))

    def follow(self, watch: http.client.HTTPResponse) -> None:
        try:
            for change in map(json.loads, watch):
                new = change["object"]
                if new["kind"] == "Event":
                    self.events[new["involvedObject"]["name"]].append(new)
                    self.newest_event = (datetime.fromisoformat(new.get("lastTimestamp") or "1970-01-01T00:00:00Z").timestamp(), time.time())
                elif new["kind"] == "Pod":
                    name = new["metadata"]["name"]
                    self.changed[name] = time.monotonic()
                    self.pods[name] = new
                    if change["type"] == "DELETED":
                        self.gone.add(name)
        except (OSError, http.client.HTTPException):
            pass  # The lab was removed. If it was not, every later wait fails.

    def shell(self, pod: str, script: str) -> str:
        variables = os.environ | {"NS": self.namespace, "POD": pod, "NODE": self.node}
        done = subprocess.run(["bash", "-c", PRELUDE + script], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=variables)
        return done.stdout.decode(errors="backslashreplace") + (f"[exit {done.returncode}]" if done.returncode else "")

    def log(self, pod: str, container: str) -> str:
        with self.get(f"pods/{pod}/log?container={container}") as response:
            text = response.read().decode(errors="backslashreplace")
            return text if response.status == 200 else f"[{response.status}] {json.loads(text)['message']}"

    def step(self, name: str, key: str, value: str) -> Observations:
        match key:
            case "wait":
                return {f"wait/{value}": until(lambda: re.search(value, "gone" if name in self.gone else view.summary(self.pods[name])))}
            case "event":
                return {f"wait/{value}": until(lambda: any(event["reason"] == value for event in self.events[name]))}
            case "sleep":
                time.sleep(float(value))
                return {}
            case "status":
                until(lambda: time.monotonic() > self.changed[name] + QUIET)
                return dict(view.flatten(f"status@{value}", self.pods[name]["status"]))
            case "logs":
                containers = [status["name"] for status in view.statuses(self.pods[name])] if value == "*" else [value]
                return {key: text for container in containers for key, text in view.of_output(f"log:{container}", self.log(name, container)).items()}
            case _:
                return view.of_output(key, self.shell(name, value))

    def observe(self, name: str, row: Json) -> Observations:
        if "before" in row:
            self.shell(name, row["before"])
        if "volume" in row:
            for storage in table.storage(row["volume"]):
                self.create(storage, name)
            until(lambda: self.cluster.call("GET", path("PersistentVolumeClaim", self.namespace, name))[1]["status"]["phase"] == "Bound")
        pods = {**row.get("others", {}), name: row}
        for pod, fields in pods.items():
            self.create(table.manifest(pod, fields), name)
        if until(lambda: name in self.pods) == "never":
            raise ConnectionError(f"the watch of {self.namespace} has ended")
        seen: Observations = {}
        for step in row.get("steps", DEFAULT_STEPS):
            ((key, value),) = step.items()
            seen |= self.step(name, key, value)
        # A node writes its events in order, and may lag behind. They are complete once a later one has arrived, or none for a while.
        end = time.time()
        until(lambda: self.newest_event[0] > end or time.time() > max(self.newest_event[1], end) + QUIET)
        seen |= view.of_events(self.events[name], self.placeholders)
        for pod in pods:
            self.cluster.call("DELETE", path("Pod", self.namespace, pod))
        return {view.normal(key, self.placeholders): view.normal(value, self.placeholders) for key, value in seen.items()}
