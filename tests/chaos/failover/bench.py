"""Times a power cut of PostgreSQL's node, which also runs one of a site's three pods. Requests enter at another node."""

import http.client
import math
import os
import statistics
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing

from api import ERRORS, INTERRUPTED, Failure, until
from lab import NODES, Lab, run

from failover.cluster import Cluster, Fault, manifest
from failover.database import under_load
from failover.verdict import outage

PORTS = {"the Service": 30080, "the Ingress proxy": 80}
# In seconds. A slower request counts as failed.
REQUEST_TIMEOUT, REQUEST_INTERVAL = 1, 0.05
# The traffic outlasts Kubernetes' 50 s until NotReady, and the wait for a commit its 300 s more until eviction.
WARM_UP, TRAFFIC, COMMIT_TIMEOUT = 5, 75, 420


def is_served(address: str, port: int) -> bool:
    try:
        with closing(http.client.HTTPConnection(address, port, timeout=REQUEST_TIMEOUT)) as connection:
            connection.request("GET", "/", headers={"Host": "web.test"})
            response = connection.getresponse()
            return response.status == 200 and b"nginx" in response.read()
    except ERRORS:
        return False


def failures(address: str, port: int) -> list[float]:
    """When each failed request was sent. The rate does not depend on the responses."""
    requests: dict[float, Future[bool]] = {}
    end = time.monotonic() + WARM_UP + TRAFFIC
    with ThreadPoolExecutor(64) as pool:
        while time.monotonic() < end and not INTERRUPTED.wait(REQUEST_INTERVAL):
            requests[time.monotonic()] = pool.submit(is_served, address, port)
    return [sent for sent, served in requests.items() if not served.result()]


def measure(lab: Lab, *, timers_only: bool) -> dict[str, float]:
    cluster = Cluster(lab, *(["--node-config=disable-peer-probes: true"] if timers_only else []))
    run(lab.program, "lab", "image", "import", "--dir", lab.dir, f"{os.environ['IMAGES']}/nginx.tar")
    cluster.apply(manifest("web.yaml"))
    cluster.kubectl("rollout", "status", "daemonset/web")
    with under_load(cluster, fencing=not timers_only) as database, ThreadPoolExecutor(len(PORTS)) as pool:
        node = database.next_commit().node
        others = sorted(set(NODES) - {node})
        entry = lab.addresses[others[0]]
        until("the site", lambda: all(is_served(entry, port) for port in PORTS.values()))
        loads = {path: pool.submit(failures, entry, port) for path, port in PORTS.items()}
        time.sleep(WARM_UP)
        cut = time.monotonic()
        cluster.inject(Fault.POWER_CUT, node)
        figures = {}
        for path, load in loads.items():
            figures[f"seconds of failing requests through {path}"] = outage(cut, load.result())
            figures[f"failed requests through {path}"] = len(load.result())
        until("a commit", lambda: database.first_commit(cut, others) or time.monotonic() > cut + COMMIT_TIMEOUT, math.inf)
        commit = database.first_commit(cut, others)
        figures["seconds until PostgreSQL commits on another node"] = commit.acknowledged - cut if commit else math.inf
        if problems := lab.panics() + database.two_writers() + (database.losses() if commit else []):
            raise Failure("; ".join(problems))
    return figures


def summary(values: list[float]) -> str:
    def show(value: float) -> str:
        return f"over {COMMIT_TIMEOUT}" if math.isinf(value) else f"{round(value, 1):g}"

    return show(statistics.median(values)) + (f" ({show(min(values))} to {show(max(values))})" if len(values) > 1 else "")


def compare(lab: Lab, rounds: int) -> list[str]:
    sides: dict[bool, list[dict[str, float]]] = {False: [], True: []}
    for _ in range(rounds):
        for timers_only, results in sides.items():
            lab.command("down")
            results.append(measure(lab, timers_only=timers_only))
    title = f"A node loses power; load average {os.getloadavg()[2]:.1f}"
    print(f"{title:56}{'Caravel':>22}{'default timers only':>22}")
    for row in sides[False][0]:
        print(f"{row:56}" + "".join(f"{summary([result[row] for result in results]):>22}" for results in sides.values()))
    return []
