"""An aggregated API server for resource, custom and external metrics. It serves the samples that a scenario's steps have set."""

import json
import socket
import ssl
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from urllib.parse import unquote, urlsplit

from .cluster import Cluster, Json, Samples, path
from .kubelet import timestamp

APIS = {
    "metrics.k8s.io/v1beta1": ("pods", "PodMetricsList"),
    "custom.metrics.k8s.io/v1beta2": ("pods/load", "MetricValueList"),
    "external.metrics.k8s.io/v1beta1": ("load", "ExternalMetricValueList"),
}


def items(samples: Samples, resource: list[str]) -> list[Json]:
    def container(name: str, value: int) -> Json:
        return {"name": name, "usage": {"cpu": f"{value}m", "memory": f"{value}Mi"}}

    def custom(kind: str, name: str, value: int) -> Json:
        return {"describedObject": {"kind": kind, "name": name}, "metric": {"name": "load"}, "value": f"{value}m"}

    match resource:
        case ["pods"]:
            return [
                {"metadata": {"name": pod}, "window": "15s", "containers": [container("main", value), container("side", 300)]}
                for pod, value in samples.pods.items()
            ]
        case ["pods", "*", "load"]:
            return [custom("Pod", pod, value) for pod, value in samples.pods.items()]
        case ["services", name, "load"] if samples.series:
            return [custom("Service", name, sum(samples.series))]
        case ["load"]:
            return [{"metricName": "load", "value": f"{value}m"} for value in samples.series]
    return []


def respond(cluster: Cluster, url: str) -> Json:
    parts = unquote(urlsplit(url).path).split("/")
    api = "/".join(parts[2:4])
    if api in APIS:
        resource, kind = APIS[api]
        match parts[4:]:
            case []:
                served = {"name": resource, "singularName": "", "namespaced": True, "kind": kind, "verbs": ["get"]}
                return {"apiVersion": "v1", "kind": "APIResourceList", "groupVersion": api, "resources": [served]}
            case ["namespaces", namespace, *rest] if mirror := cluster.mirrors.get(namespace):
                return {"apiVersion": api, "kind": kind, "items": [item | {"timestamp": timestamp()} for item in items(mirror.samples, rest)]}
    return {"apiVersion": "v1", "kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404}


def serve(cluster: Cluster, tls: ssl.SSLContext) -> None:
    """Listens only on the address by which this machine reaches the cluster, and registers the APIServices."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def do_GET(self) -> None:
            response = respond(cluster, self.path)
            body = json.dumps(response).encode()
            self.send_response_only(response.get("code", 200))
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def handle(self) -> None:
            with suppress(OSError):  # A server that loses its leadership or stops drops its connections.
                super().handle()

    host, _, port = cluster.address.rpartition(":")
    with socket.create_connection((host, int(port))) as connection:
        address = connection.getsockname()[0]
    server = ThreadingTCPServer((address, 0), Handler)
    server.daemon_threads = True
    server.socket.listen(128)
    server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    cluster.create(path("Service", "default"), {"metadata": {"name": "metrics"}, "spec": {"type": "ExternalName", "externalName": address}})
    for api in APIS:
        group, version = api.split("/")
        service = {"namespace": "default", "name": "metrics", "port": server.server_address[1]}
        spec = {"group": group, "version": version, "service": service, "insecureSkipTLSVerify": True, "groupPriorityMinimum": 100, "versionPriority": 200}
        cluster.create("/apis/apiregistration.k8s.io/v1/apiservices", {"metadata": {"name": f"{version}.{group}"}, "spec": spec})
