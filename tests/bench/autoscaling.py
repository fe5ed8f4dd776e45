"""Times the built-in proxy and the autoscaler on a lab of one node, and prints a line of JSON. It runs in the node's network.

autoscaling.py HOST:PORT CA CERTIFICATE KEY NODE-ADDRESS
"""

import http.client
import json
import ssl
import statistics
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

Json = dict[str, Any]
NAMESPACED = "namespaces/default"
SLEEPERS = [f"sleeper-{number}" for number in range(6)]
# Each response is the pod's name. `burn` also costs CPU.
SERVER = (
    "mkdir -p /www/cgi-bin && cd /www && hostname > index.html && "
    r"printf '#!/bin/sh\ni=0; while [ $i -lt 5000 ]; do i=$((i + 1)); done\necho Content-Type: text/plain\necho\nhostname\n' > cgi-bin/burn && "
    "chmod +x cgi-bin/burn && exec httpd -f"
)
CLIENTS, PAUSE_SECONDS = 4, 0.04
# Until a node knows which pods to watch, and has forgotten their start.
SETTLE_SECONDS = 35


def api(path: str, body: Json | None = None) -> Json:
    tls = ssl.create_default_context(cafile=sys.argv[2])
    tls.load_cert_chain(sys.argv[3], sys.argv[4])
    connection = http.client.HTTPSConnection(sys.argv[1], context=tls, timeout=30)
    connection.request("POST" if body else "GET", path, json.dumps(body) if body else None, {"Content-Type": "application/json"})
    response = connection.getresponse()
    result: Json = json.load(response)
    connection.close()
    if response.status >= 300:
        sys.exit(f"{path}: {result}")
    return result


def get(host: str, path: str = "/") -> str:
    connection = http.client.HTTPConnection(sys.argv[5], timeout=60)
    connection.request("GET", path, headers={"Host": host})
    response = connection.getresponse()
    text = response.read().decode().strip()
    connection.close()
    if response.status != 200:
        sys.exit(f"{host}: {response.status} {text}")
    return text


def of_service(name: str, metric: str) -> Json:
    described = {"apiVersion": "v1", "kind": "Service", "name": name}
    target = {"type": "AverageValue", "averageValue": "20"}
    return {"type": "Object", "object": {"describedObject": described, "metric": {"name": metric}, "target": target}}


def create_site(name: str, metric: Json, min_replicas: int) -> None:
    labels = {"app": name}
    container = {"name": "web", "image": "busybox:1.36", "command": ["sh", "-c", SERVER], "resources": {"requests": {"cpu": "100m"}}}
    template = {"metadata": {"labels": labels}, "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]}}
    if min_replicas:
        container["readinessProbe"] = {"tcpSocket": {"port": 80}}
    route = {"path": "/", "pathType": "Prefix", "backend": {"service": {"name": name, "port": {"number": 80}}}}
    autoscaler = {
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": name},
        "minReplicas": min_replicas,
        "maxReplicas": 2,
        "metrics": [metric],
        "behavior": {"scaleDown": {"stabilizationWindowSeconds": 300 * min_replicas}},
    }
    specs: list[tuple[str, str, Json]] = [
        ("apis/apps/v1", "deployments", {"selector": {"matchLabels": labels}, "template": template}),
        ("api/v1", "services", {"selector": labels, "ports": [{"port": 80}]}),
        ("apis/networking.k8s.io/v1", "ingresses", {"ingressClassName": "caravel", "rules": [{"host": name, "http": {"paths": [route]}}]}),
        ("apis/autoscaling/v2", "horizontalpodautoscalers", autoscaler),
    ]
    for root, plural, spec in specs:
        api(f"/{root}/{NAMESPACED}/{plural}", {"metadata": {"name": name}, "spec": spec})


def wait(what: str, holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 180
    while not holds():
        if time.monotonic() > deadline:
            sys.exit(f"not within three minutes: {what}")
        time.sleep(1)


def pods() -> list[str]:
    return [pod["metadata"]["labels"]["app"] for pod in api(f"/api/v1/{NAMESPACED}/pods")["items"]]


def first_request(name: str) -> float:
    """Milliseconds until the whole response."""
    time.sleep(1)
    began = time.perf_counter()
    get(name)
    return (time.perf_counter() - began) * 1000


def load_step(name: str, path: str) -> float:
    """Seconds from the first request until a second pod responds."""
    if pods().count(name) != 1:
        sys.exit(f"{name} does not have one pod before its load")
    seen: set[str] = set()
    done, began = threading.Event(), time.perf_counter()

    def client() -> float:
        try:
            while len(seen) < 2 and not done.wait(PAUSE_SECONDS):
                seen.add(get(name, path))
                if time.perf_counter() > began + 90:
                    sys.exit(f"{name} was not scaled out")
            return time.perf_counter() - began
        finally:
            done.set()

    with ThreadPoolExecutor(CLIENTS) as pool:
        return min(future.result() for future in [pool.submit(client) for _ in range(CLIENTS)])


def main() -> None:
    for name in SLEEPERS:
        create_site(name, of_service(name, "requests-in-flight"), 0)
    create_site("requests", of_service("requests", "requests-per-second"), 1)
    create_site("cpu", {"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}}, 1)
    time.sleep(SETTLE_SECONDS)
    wait("all sleep", lambda: sorted(pods()) == ["cpu", "requests"])
    # The first is a warm-up.
    wakes = [first_request(name) for name in SLEEPERS][1:]
    figures = {"wake_ms": statistics.median(wakes), "requests_s": load_step("requests", "/"), "cpu_s": load_step("cpu", "/cgi-bin/burn")}
    print(json.dumps({key: round(value, 2 if value < 10 else None) for key, value in figures.items()}, separators=(",", ":")))


main()
