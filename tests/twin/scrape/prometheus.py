"""Runs Prometheus in a node's network namespace, and reads its series."""

import http.client
import json
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import quote

from ..cluster import Json
from ..network.namespaces import Namespace

PORT = 19090
T = TypeVar("T")


def wait(what: str, probe: Callable[[], T | None], seconds: int = 180) -> T:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with suppress(ConnectionError):
            if found := probe():
                return found
        time.sleep(1)
    raise TimeoutError(f"waited {seconds} s for {what}")


@dataclass
class Prometheus:
    node: Namespace
    process: subprocess.Popen[bytes]
    log: Path

    def get(self, path: str) -> Any:
        if self.process.poll() is not None:
            raise ChildProcessError(self.log.read_text()[-2000:])
        connection = http.client.HTTPConnection("127.0.0.1", PORT, timeout=60)
        with self.node.entered():
            connection.connect()
        connection.request("GET", f"/api/v1/{path}")
        response = connection.getresponse()
        if response.status != 200:
            raise ConnectionError(f"{path}: {response.read()!r}")
        return json.load(response)["data"]

    def query(self, text: str) -> list[tuple[dict[str, str], float]]:
        return [(sample["metric"], float(sample["value"][1])) for sample in self.get(f"query?query={quote(text)}")["result"]]


@contextmanager
def start(program: str, jobs: list[Json], node: Namespace, work: Path, logs: Path) -> Iterator[Prometheus]:
    name = Path(program).name
    config, log = logs / f"{name}.yml", logs / f"{name}.log"
    config.write_text(json.dumps({"scrape_configs": jobs}, indent=1, ensure_ascii=False))
    command = [program, f"--config.file={config}", f"--storage.tsdb.path={work / name}", f"--web.listen-address=127.0.0.1:{PORT}"]
    with log.open("w") as output, node.entered():
        process = subprocess.Popen(command, stdout=output, stderr=output)
    try:
        yield Prometheus(node, process, log)
    finally:
        process.kill()
        process.wait()


def discover(kubeconfig: Path, node: Namespace, work: Path, logs: Path) -> dict[str, list[dict[str, str]]]:
    """Returns the targets of the roles `pod` and `endpoints`. Debian's Prometheus is built without this service discovery."""
    roles = ["pod", "endpoints"]
    jobs = [
        {"job_name": role, "kubernetes_sd_configs": [{"role": role, "kubeconfig_file": str(kubeconfig)}], "relabel_configs": [{"action": "drop"}]}
        for role in roles
    ]
    with start("prometheus-discovery", jobs, node, work, logs) as prometheus:
        seen: list[object] = []

        def settled() -> dict[str, list[dict[str, str]]] | None:
            """Prometheus publishes new targets every five seconds."""
            targets = [target["discoveredLabels"] for target in prometheus.get("targets")["droppedTargets"]]
            own = ("__address__", "__meta_")
            found = {role: [{name: value for name, value in it.items() if name.startswith(own)} for it in targets if it["job"] == role] for role in roles}
            seen.append(len(targets))
            return found if all(found.values()) and seen[-7:] == [len(targets)] * 7 else None

        discovered = wait("the service discovery", settled)
    # Prometheus 3 also gives this label to endpoints, and 2.34 only to pods. No case has an init container.
    for target in discovered["endpoints"]:
        if "__meta_kubernetes_pod_container_name" in target:
            target.setdefault("__meta_kubernetes_pod_container_init", "false")
    return discovered
