"""A dual-stack lab in which node-1 is Caravel's node, and node-2 a host without a daemon. No container runs."""

import json
import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from shutil import copy

from ..cluster import Cluster, Json, path
from ..planes import run, scratch
from .namespaces import Namespace

NODE, ZONE = "node-1", "here"
NAMESPACE = "twin"
FAMILIES = ["IPv4", "IPv6"]
INSTALL = Path(__file__).parents[3] / "deploy/setup/install-tools"
MARKERS = count()


@dataclass
class Host:
    namespace: Namespace
    addresses: dict[str, str]  # By IP family.


@dataclass
class Lab:
    cluster: Cluster
    node: Host
    spare: Host
    kubeconfig: Path
    work: Path
    logs: Path

    @contextmanager
    def program(self, host: Host, name: str, *arguments: str | Path) -> Iterator[None]:
        given = Path(os.environ.get("KUBE_BIN", ""), name)
        if not (is_given := given.is_absolute() and given.exists()):
            run(INSTALL, name)
        with (self.logs / f"{name}.log").open("w") as log, host.namespace.entered():
            process = subprocess.Popen([given if is_given else name, *arguments], stdout=log, stderr=log)
        try:
            yield
        finally:
            process.kill()
            process.wait()

    def write(self, method: str, url: str, body: Json | None = None) -> Json:
        code, answer = self.cluster.call(method, url, body)
        if code >= 300:
            raise ConnectionError(f"{method} {url} {body}: {answer}")
        return answer

    def create_service(self, name: str, spec: Json, labels: Json | None = None) -> Json:
        return self.write("POST", path("Service", NAMESPACE), {"metadata": {"name": name, "labels": labels or {}}, "spec": spec})

    def set_slices(self, service: str, slices: list[Json]) -> None:
        """Changes the Service's slices in place, if their address type allows it."""
        url = path("EndpointSlice", NAMESPACE)
        labels = {"kubernetes.io/service-name": service}
        old = {item["metadata"]["name"] for item in self.write("GET", f"{url}?labelSelector=kubernetes.io/service-name={service}")["items"]}
        new = {f"{service}-{index}-{body['addressType'].lower()}": body for index, body in enumerate(slices)}
        for name, body in new.items():
            method, target = ("PUT", f"{url}/{name}") if name in old else ("POST", url)
            self.write(method, target, {"metadata": {"name": name, "labels": labels}} | body)
        for name in old - new.keys():
            self.write("DELETE", f"{url}/{name}")

    def mark(self, endpoints: dict[str, str]) -> Json:
        """Creates a Service with an endpoint in each family. A program that serves it has seen all earlier writes."""
        name = f"marker-{next(MARKERS)}"
        service = self.create_service(name, {"ports": [{"port": 80}], "ipFamilyPolicy": "RequireDualStack"})
        self.set_slices(name, [{"addressType": family, "ports": [{"name": "", "port": 8080}], "endpoints": [{"addresses": [ip], "hostname": "marker"}]}
                               for family, ip in endpoints.items()])  # fmt: skip
        return service

    def clear(self) -> None:
        for kind in ("Service", "EndpointSlice"):
            self.write("DELETE", path(kind, NAMESPACE))


def family_of(ip: str) -> str:
    return FAMILIES[":" in ip]


@contextmanager
def start(logs: Path) -> Iterator[Lab]:
    with scratch() as work:
        directory = work / "lab"
        lab = partial(run, os.environ["CARAVEL"], "lab", CARAVEL_LAB=str(directory))
        (work / "no-images").mkdir()
        try:
            lab("up", "--isolated", "--servers=1", "--nodes=2", "--ip-family=dual", "--images", work / "no-images")
            address = re.findall(r"CARAVEL_SERVERS=\S*?([\d.]+:\d+)", lab("env"))[0]  # The kubeconfig names a load balancer.
            cluster = Cluster(directory / "kubeconfig.yaml", address)
            nodes = {name: cluster.call("GET", path("Node", name=name))[1] for name in (NODE, "node-2")}
            lab("reboot", "--no-start", "node-2")
            lab("exec", "node-2", "--", "true")  # This connects the host without starting its daemon.
            hosts = [
                Host(Namespace(directory / f"ns/{name}.net"), {family_of(entry["address"]): entry["address"] for entry in node["status"]["addresses"] if entry["type"] == "InternalIP"})
                for name, node in nodes.items()
            ]
            config = json.loads(run("kubectl", "--kubeconfig", cluster.kubeconfig, "config", "view", "--flatten", "--minify", "-o", "json"))
            config["clusters"][0]["cluster"]["server"] = f"https://{address}"
            config["current-context"] = config["contexts"][0]["name"] = "twin"
            (work / "kubeconfig").write_text(json.dumps(config))
            running = Lab(cluster, hosts[0], hosts[1], work / "kubeconfig", work, logs)
            running.write("DELETE", path("Node", name="node-2"))
            running.write("PATCH", path("Node", name=NODE), {"metadata": {"labels": {"topology.kubernetes.io/zone": ZONE}}})
            for name in (NAMESPACE, "empty"):
                running.write("POST", path("Namespace"), {"metadata": {"name": name}})
            yield running
        finally:
            for log in directory.glob("logs/*.log"):
                copy(log, logs / log.name)
            lab("down")
