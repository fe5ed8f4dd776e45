"""On a lab's node: for each number of Services, the time for one change and for a new connection, as a line of JSON.

services.py API-SOCKET NODE-IP COUNT...
"""

import http.client
import json
import socket
import statistics
import sys
import time

SLICES = "/apis/discovery.k8s.io/v1/namespaces/{}/endpointslices"
NAMESPACES = 100
PORT = 9000
api = http.client.HTTPConnection("localhost")
api.sock = socket.socket(socket.AF_UNIX)
api.sock.connect(sys.argv[1])


def write(method: str, url: str, body: dict) -> dict:
    kind = "json" if method == "POST" else "merge-patch+json"
    api.request(method, url, json.dumps(body), {"Content-Type": f"application/{kind}"})
    response = api.getresponse()
    text = response.read()
    assert response.status < 300, text
    return json.loads(text)


def endpoints(number: int) -> dict:
    ips = (f"10.42.{100 + (number + i) % 100}.{2 + number % 250}" for i in range(10))
    return {"endpoints": [{"addresses": [ip], "nodeName": "other"} for ip in ips]}


def create(name: str, namespace: str, behind: dict) -> str:
    service = write("POST", f"/api/v1/namespaces/{namespace}/services", {"metadata": {"name": name}, "spec": {"ports": [{"port": 80}]}})
    metadata = {"name": name, "labels": {"kubernetes.io/service-name": name}}
    write("POST", SLICES.format(namespace), {"metadata": metadata, "addressType": "IPv4", "ports": [{"name": "", "port": PORT}], **behind})
    return service["spec"]["clusterIP"]


def change(number: int) -> float:
    """The kernel announces each committed transaction to the netlink group NFNLGRP_NFTABLES."""
    time.sleep(0.2)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 12) as kernel:
        kernel.bind((0, 1 << 6))
        kernel.settimeout(60)
        start = time.monotonic()
        write("PATCH", SLICES.format("n0") + "/s0", endpoints(number))
        while b"pick/10" not in kernel.recv(1 << 16):
            pass
        return (time.monotonic() - start) * 1000


def connect(ip: str, listener: socket.socket) -> float:
    start = time.perf_counter()
    with socket.create_connection((ip, 80), timeout=1):
        took = time.perf_counter() - start
        listener.accept()[0].close()
    return took * 1e6


def main() -> None:
    listener, made = socket.create_server((sys.argv[2], PORT)), 0
    for number in range(NAMESPACES):
        write("POST", "/api/v1/namespaces", {"metadata": {"name": f"n{number}"}})
    for count in map(int, sys.argv[3:]):
        for number in range(made, count):
            create(f"s{number}", f"n{number % NAMESPACES}", endpoints(number))
        made, ip = count, create(f"last{count}", "n0", {"endpoints": [{"addresses": [sys.argv[2]]}]})
        deadline = time.monotonic() + 300
        while True:
            try:
                connect(ip, listener)
                break
            except OSError:
                assert time.monotonic() < deadline, "the rules were not in force within 300 s"
                time.sleep(0.2)
        time.sleep(3)
        changes = statistics.median(change(1 + number) for number in range(15))
        connects = statistics.median(connect(ip, listener) for _ in range(2000))
        print(json.dumps({"change_ms": round(changes, 1), "connect_us": round(connects, 1)}, separators=(",", ":")), flush=True)


main()
