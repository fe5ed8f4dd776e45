"""Starts pods on a cluster of one lab node, and prints their start times and the node's memory as a line of JSON.

pod_start.py HOST:PORT CA CERTIFICATE KEY CGROUP   CGROUP holds all of the node's processes, and is relative to a hierarchy's root
"""

import http.client
import json
import ssl
import statistics
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

PODS = "/api/v1/namespaces/default/pods"
SPEC = {"containers": [{"name": "main", "image": "busybox:1.36", "command": ["sleep", "3600"]}]}
SINGLES, BURST = 5, 50
SETTLE_SECONDS = 5


def connect() -> http.client.HTTPSConnection:
    tls = ssl.create_default_context(cafile=sys.argv[2])
    tls.load_cert_chain(sys.argv[3], sys.argv[4])
    connection = http.client.HTTPSConnection(sys.argv[1], context=tls, timeout=120)
    connection.connect()
    return connection


def running(watch: http.client.HTTPResponse) -> Iterator[str]:
    for line in watch:
        pod = json.loads(line)["object"]
        if pod["status"]["phase"] == "Running":
            yield pod["metadata"]["name"]
    sys.exit("the watch ended before all pods were Running")


def start(names: list[str], events: Iterator[str]) -> float:
    """Milliseconds from the first POST until the watch has shown all pods as Running."""

    def all_running(waiting: set[str]) -> float:
        while waiting:
            waiting.discard(next(events))
        return time.perf_counter()

    api = connect()
    with ThreadPoolExecutor(1) as pool:
        ended, began = pool.submit(all_running, set(names)), time.perf_counter()
        for name in names:
            pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": SPEC}
            api.request("POST", PODS, json.dumps(pod).encode(), {"Content-Type": "application/json"})
            response = api.getresponse()
            answer = response.read().decode()
            if response.status != 201:
                sys.exit(f"POST {name}: {answer}")
        return (ended.result() - began) * 1000


def node_memory(pods: int) -> float:
    """The PSS in MiB of every process of the node, except the pods' own."""
    time.sleep(SETTLE_SECONDS)
    root = Path("/sys/fs/cgroup")
    cgroup = next(it for it in (root / "memory" / sys.argv[5], root / sys.argv[5]) if it.exists())
    kib = workloads = 0
    for pid in {pid for procs in cgroup.rglob("cgroup.procs") for pid in procs.read_text().split()}:
        try:
            if Path(f"/proc/{pid}/comm").read_text() == "sleep\n":
                workloads += 1
            else:
                kib += int(Path(f"/proc/{pid}/smaps_rollup").read_text().split("\nPss:")[1].split()[0])
        except (FileNotFoundError, ProcessLookupError):
            continue
    if workloads != pods:
        sys.exit(f"{cgroup} has {workloads} workloads, not {pods}")
    return kib / 1024


def main() -> None:
    watch = connect()
    watch.request("GET", f"{PODS}?watch=true&resourceVersion=0&timeoutSeconds=300")
    events = running(watch.getresponse())
    start(["warm-up"], events)
    singles = []
    for number in range(SINGLES):
        # The kubelet polls its runtime every second. These pauses spread the pods over that period.
        time.sleep((number + 1) / SINGLES)
        singles.append(start([f"single-{number}"], events))
    before = node_memory(1 + SINGLES)
    burst = start([f"burst-{number}" for number in range(BURST)], events)
    after = node_memory(1 + SINGLES + BURST)
    figures = {"one_ms": statistics.median(singles), "burst_ms": burst, "pod_mib": (after - before) / BURST, "node_mib": after}
    print(json.dumps({key: round(value, 2 if value < 10 else None) for key, value in figures.items()}, separators=(",", ":")))


main()
