"""A lab of one node, whose external metrics show every series that it has scraped."""

import json
import math
import os
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from shutil import copy

from ..cluster import Cluster, Json, path
from ..network.namespaces import Namespace
from ..planes import run, scratch
from ..situations import amount
from .case import ANNOTATION, HTTP, HTTPS, OTHER, POD_MONITOR, SERVICE_MONITOR, Case
from .prometheus import wait

EXTERNAL = "/apis/external.metrics.k8s.io/v1beta1"
# A quantity is finite, so the rules replace the other values with these.
SPECIAL = {7e11: math.inf, 8e11: -math.inf, 9e11: math.nan}
PODS = {kind.lower() for kind in (ANNOTATION, POD_MONITOR, SERVICE_MONITOR)}
QUANTILE = "histogram_quantile(0.9, {})"


def finite(query: str) -> str:
    infinities = f"count without () ({query} > 1e308) * 7e11 or count without () (0 - {query} > 1e308) * 8e11"
    return f"{query} + 0 * {query} > -1e308 or {infinities} or count without () ({query}) * 9e11"


def rules() -> Json:
    series = '<<.Series>>{service!="-"}'  # Only a query that names `service` gets that label.
    every = {"seriesQuery": '{namespace!=""}', "resources": {"namespaced": False}}
    quantiles = {"name": {"matches": "^(.*_bucket)$", "as": "${1}:quantile"}, "metricsQuery": finite(QUANTILE.format(series))}
    return {"externalRules": [every | {"metricsQuery": finite(series)}, every | quantiles]}


@dataclass
class Lab:
    cluster: Cluster
    node: Namespace
    kubeconfig: Path
    work: Path

    def create_objects(self, namespace: str, cases: list[Case], files: dict[str, str]) -> list[Json]:
        """Creates a pod for each kind of case, and returns the monitors as they were stored."""
        self.cluster.create(path("Namespace"), {"metadata": {"name": namespace}})
        wait("a service account", lambda: self.cluster.call("GET", path("ServiceAccount", namespace, "default"))[0] == 200)
        self.cluster.create(f"/api/v1/namespaces/{namespace}/secrets", {"metadata": {"name": "login"}, "stringData": files})
        self.cluster.create(path("ConfigMap", namespace), {"metadata": {"name": "login"}, "data": {"ca.crt": files["ca.crt"]}})
        meta = {"name": "web", "labels": {"team": "shop"}, "annotations": {"note": "a;b"}}
        ports = [{"name": "web", "port": 80, "targetPort": "http"}]
        self.cluster.create(path("Service", namespace), {"metadata": meta, "spec": {"selector": {"kind": SERVICE_MONITOR}, "ports": ports}})
        for kind, case in {case.kind: case for case in cases}.items():
            self.cluster.create(path("Pod", namespace), pod(kind, case))
        url = f"/apis/monitoring.coreos.com/v1/namespaces/{namespace}"
        return [self.cluster.create(f"{url}/{case.kind.lower()}s", monitor(case)) for case in cases if case.kind != ANNOTATION]

    def ready_pods(self) -> list[Json] | None:
        pods: list[Json] = self.cluster.call("GET", path("Pod") + "?labelSelector=kind")[1]["items"]
        ready = [pod for pod in pods for it in pod["status"].get("conditions", []) if (it["type"], it["status"]) == ("Ready", "True")]
        return pods if ready == pods else None

    def series(self) -> Iterator[tuple[dict[str, str], float]]:
        def get(name: str) -> list[Json]:
            code, answer = self.cluster.call("GET", f"{EXTERNAL}/namespaces/default/{name}")
            if code != 200:
                raise ConnectionError(f"{name}: {answer}")
            return list(answer["items"] or [])

        names = [resource["name"] for resource in self.cluster.call("GET", EXTERNAL)[1].get("resources") or []]
        with ThreadPoolExecutor(8) as pool:
            for item in (item for items in pool.map(get, names) for item in items):
                value = amount(item["value"])
                yield item["metricLabels"] | {"__name__": item["metricName"]}, SPECIAL.get(value, value)

    def events(self, namespace: str) -> list[str]:
        return [event["message"] for event in self.cluster.call("GET", f"/api/v1/namespaces/{namespace}/events")[1]["items"]]


def pod(kind: str, case: Case) -> Json:
    annotations = {"example.com/port": str(OTHER)}
    if kind == ANNOTATION:
        annotations |= {"prometheus.io/scrape": "true", "prometheus.io/path": f"/{case.name}"}
    ports = [{"name": name, "containerPort": port} for name, port in [("http", HTTP), ("other", OTHER), ("https", HTTPS)]]
    container = {"name": "main", "image": "busybox:1.36", "command": ["sleep", "86400"], "ports": ports}
    container["env"] = [{"name": "TWIN_POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.uid"}}}]
    labels = {"kind": kind, "app.kubernetes.io/name": "app", "empty": ""}
    return {"metadata": {"name": kind.lower(), "labels": labels, "annotations": annotations}, "spec": {"containers": [container]}}


def monitor(case: Case) -> Json:
    of_pods = case.kind == POD_MONITOR
    port = {} if case.endpoint.keys() & {"targetPort", "portNumber"} else {"port": "http" if of_pods else "web"}
    endpoint = {name: value for name, value in (port | {"path": f"/{case.name}"} | case.endpoint).items() if value is not None}
    endpoint["relabelings"] = [*case.endpoint.get("relabelings", []), {"targetLabel": "case", "replacement": case.name}]
    spec = {"selector": {"matchLabels": {"kind": POD_MONITOR} if of_pods else {"team": "shop"}}, "podMetricsEndpoints" if of_pods else "endpoints": [endpoint]}
    return {"apiVersion": "monitoring.coreos.com/v1", "kind": case.kind, "metadata": {"name": case.name}, "spec": spec | case.spec}


def network_of(pod: Json) -> Namespace:
    mark = f"TWIN_POD={pod['metadata']['uid']}".encode()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (process / "comm").read_text() == "sleep\n" and mark in (process / "environ").read_bytes():
                return Namespace(process / "ns/net")
    raise ProcessLookupError(f"the pod {pod['metadata']['name']} has no process")


@contextmanager
def start(logs: Path) -> Iterator[Lab]:
    with scratch() as work:
        directory = work / "lab"
        lab = partial(run, os.environ["CARAVEL"], "lab", CARAVEL_LAB=str(directory))
        (work / "images").mkdir()
        (work / "images/busybox.tar").symlink_to(Path(os.environ.get("IMAGES", "/var/lib/caravel-lab/images"), "busybox.tar"))
        (work / "rules.yaml").write_text(json.dumps(rules()))
        try:
            lab("up", "--isolated", "--servers=1", "--nodes=1", "--images", work / "images", f"--server-config=metrics-rules: {work / 'rules.yaml'}")
            address = re.findall(r"CARAVEL_SERVERS=\S*?([\d.]+:\d+)", lab("env"))[0]  # The kubeconfig names a load balancer.
            config = json.loads(run("kubectl", "--kubeconfig", directory / "kubeconfig.yaml", "config", "view", "--flatten", "--minify", "-o", "json"))
            config["clusters"][0]["cluster"]["server"] = f"https://{address}"
            (work / "kubeconfig").write_text(json.dumps(config))
            kubectl = partial(run, "kubectl", "--kubeconfig", work / "kubeconfig")
            for kind in (POD_MONITOR, SERVICE_MONITOR):
                name = f"{kind.lower()}s.monitoring.coreos.com"
                kubectl("apply", "--server-side", "-f", Path(os.environ.get("DEFINITIONS", "/var/lib/caravel-tests/definitions"), f"{name}.yaml"))
                kubectl("wait", "--for=condition=Established", f"crd/{name}")
            wait("the image", lambda: "busybox" in lab("exec", "node-1", "--", os.environ["CARAVEL"], "image", "list"))
            yield Lab(Cluster(work / "kubeconfig"), Namespace(directory / "ns/node-1.net"), work / "kubeconfig", work)
        finally:
            for log in directory.glob("logs/*.log"):
                copy(log, logs / log.name)
            lab("down")
