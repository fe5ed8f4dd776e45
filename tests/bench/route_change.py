"""On a lab's node: the time until one new route among many is served, by the Ingress proxy and by nginx, as a line of JSON each.

route_change.py API-SOCKET NODE-IP POD-IP DIRECTORY COUNT
"""

import http.client
import json
import os
import signal
import socket
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

INGRESSES = "/apis/networking.k8s.io/v1/namespaces/{}/ingresses"
NAMESPACES = 100
CHANGES = 15
NGINX_PORT = 8003
api = http.client.HTTPConnection("localhost")
node, pod, directory, count = sys.argv[2], sys.argv[3], Path(sys.argv[4]), int(sys.argv[5])


def write(method: str, url: str, body: object) -> None:
    kind = "json" if method == "POST" else "merge-patch+json"
    api.request(method, url, json.dumps(body), {"Content-Type": f"application/{kind}"})
    response = api.getresponse()
    text = response.read()
    assert response.status < 300, text


def spec(host: str) -> dict[str, object]:
    path = {"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": 80}}}}
    return {"rules": [{"host": host, "http": {"paths": [path]}}]}


def create_ingresses() -> None:
    for namespace in (f"n{number}" for number in range(NAMESPACES)):
        write("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}})
        write("POST", f"/api/v1/namespaces/{namespace}/services", {"metadata": {"name": "web"}, "spec": {"ports": [{"port": 80}]}})
        metadata = {"name": "web", "labels": {"kubernetes.io/service-name": "web"}}
        endpoints = {"metadata": metadata, "addressType": "IPv4", "ports": [{"port": 80}], "endpoints": [{"addresses": [pod]}]}
        write("POST", f"/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices", endpoints)
    for number in range(count):
        write("POST", INGRESSES.format(f"n{number % NAMESPACES}"), {"metadata": {"name": f"h{number}"}, "spec": spec(f"h{number}.test")})


def change_ingress(host: str) -> None:
    write("PATCH", INGRESSES.format("n0") + "/h0", {"spec": spec(host)})


def nginx_config(first: str) -> Path:
    hosts = [first, *(f"h{number}.test" for number in range(1, count))]
    servers = "".join(f"server {{ listen {NGINX_PORT}; server_name {host}; location / {{ proxy_pass http://pod; }} }}\n" for host in hosts)
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    temporary = "".join(f"{kind}_temp_path {directory}/routes-{kind};\n" for kind in kinds)
    file = directory / "routes.conf"
    file.write_text(
        f"daemon off; worker_processes auto; pid {directory}/routes.pid; events {{ }}\n"
        f"http {{ access_log off; server_names_hash_max_size {8 * count}; server_names_hash_bucket_size 128; upstream pod {{ server {pod}; }}\n"
        f"{temporary}server {{ listen {NGINX_PORT} default_server; return 404; }}\n{servers}}}\n"
    )
    return file


def is_served(connection: http.client.HTTPConnection, host: str) -> bool:
    try:
        connection.request("GET", "/", headers={"Host": host})
        response = connection.getresponse()
        return response.read() == b"ok"
    except (OSError, http.client.HTTPException):
        connection.close()
        return False


def await_route(port: int, host: str) -> None:
    deadline = time.monotonic() + 300
    while not is_served(http.client.HTTPConnection(node, port, timeout=10), host):
        assert time.monotonic() < deadline, f"{host} was not served within 300 s"
        time.sleep(0.001)


def measure(port: int, change: Callable[[str], None]) -> None:
    """Meanwhile one client keeps a connection to another route busy, and counts what fails."""
    await_route(port, f"h{count - 1}.test")
    time.sleep(10)
    done, failures, times = threading.Event(), [], []

    def bystander() -> None:
        connection = http.client.HTTPConnection(node, port, timeout=10)
        while not done.wait(0.005):
            failures.append(not is_served(connection, "h1.test"))

    threading.Thread(target=bystander, daemon=True).start()
    for number in range(CHANGES):
        time.sleep(0.5)
        start = time.monotonic()
        change(f"new{number}.test")
        await_route(port, f"new{number}.test")
        times.append((time.monotonic() - start) * 1000)
    done.set()
    print(json.dumps({"change_ms": round(statistics.median(times), 1), "dropped": sum(failures)}, separators=(",", ":")), flush=True)


def main() -> None:
    api.sock = socket.socket(socket.AF_UNIX)
    api.sock.connect(sys.argv[1])
    create_ingresses()
    measure(80, change_ingress)
    with subprocess.Popen(["nginx", "-e", os.devnull, "-c", nginx_config("h0.test")]) as nginx:

        def reload(host: str) -> None:
            nginx_config(host)
            nginx.send_signal(signal.SIGHUP)

        try:
            measure(NGINX_PORT, reload)
        finally:
            nginx.terminate()


main()
