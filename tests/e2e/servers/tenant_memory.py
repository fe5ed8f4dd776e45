"""Seeded tenants write large objects, while the server's anonymous memory is compared with the gauges of its pools.

TOKENS has a token that may read /metrics, and then one for each of the namespaces tenant-1, tenant-2 and so on.
"""

import argparse
import collections
import http.client
import json
import os
import random
import ssl
import statistics
import sys
import threading
import time
from pathlib import Path
from typing import Any

import grpc
from caravel.cluster.v1.objects_pb2 import Resource, WatchObjectsRequest
from caravel.cluster.v1.objects_pb2_grpc import ObjectsStub
from tenant_objects import KINDS, annotations

POOLS = ["store_quota_used", "watch_ring", "store_decoded", "store_serialized", "store_superseded", "request_body", "unread_response"]
# The MiB that no gauge reports: an idle server, Raft's log and sled's cache, and the objects that are being written.
UNREPORTED = 200
WRITERS = 2


class Client:
    def __init__(self, server: str, token: str) -> None:
        context = ssl.create_default_context()
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        self.connection = http.client.HTTPSConnection(server.removeprefix("https://"), context=context, timeout=90)
        self.headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}

    def send(self, method: str, path: str, body: object = None) -> None:
        self.connection.request(method, path, None if body is None else json.dumps(body, separators=(",", ":")), self.headers)

    def call(self, method: str, path: str, body: object = None) -> tuple[int, bytes]:
        """The status is 0 if there was no response."""
        try:
            self.send(method, path, body)
            response = self.connection.getresponse()
            return response.status, response.read()
        except (OSError, http.client.HTTPException):
            self.connection.close()
            return 0, b""


def grpc_client(server: str, ca: Path, token: str) -> ObjectsStub:
    credentials = grpc.composite_channel_credentials(grpc.ssl_channel_credentials(ca.read_bytes()), grpc.access_token_call_credentials(token))
    # Each client gets a connection of its own.
    options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
    return ObjectsStub(grpc.secure_channel(server.removeprefix("https://"), credentials, options))


def grpc_watch(client: ObjectsStub, api_version: str, namespace: str, resource: str, **selection: str) -> Any:
    group, _, version = api_version.rpartition("/")
    return client.WatchObjects(WatchObjectsRequest(resource=Resource(group=group, version=version, resource=resource), namespace=namespace, **selection))


def collection(api_version: str, namespace: str, resource: str) -> str:
    return f"/{'api' if api_version == 'v1' else 'apis'}/{api_version}/namespaces/{namespace}/{resource}"


def write(client: Client, namespace: str, rng: random.Random, prefix: str, stop: threading.Event, statuses: list[int]) -> None:
    """Each step creates an object, replaces it by one of another size and shape, or deletes it."""
    existing: set[str] = set()
    while not stop.is_set():
        (api_version, resource, kind), build = rng.choice(list(KINDS.items()))
        name = f"{prefix}-{resource}-{rng.randrange(3)}"
        path = collection(api_version, namespace, resource)
        size = rng.choice([0.0, 0.03, 0.3, 1.0, 1.0])
        metadata = {"name": name, "annotations": annotations(rng, size)}
        body = {"apiVersion": api_version, "kind": kind, "metadata": metadata, **build(rng, name, size)}
        # The specs of these two kinds are immutable.
        deletes = rng.random() < 0.15 or kind in ("Pod", "Job")
        if name not in existing:
            status, _ = client.call("POST", path, body)
            if status in (201, 409):
                existing.add(name)
        elif deletes:
            status, _ = client.call("DELETE", f"{path}/{name}?propagationPolicy=Background")
            existing.discard(name)
        else:
            _, stored = client.call("GET", f"{path}/{name}")
            metadata["resourceVersion"] = json.loads(stored or "{}").get("metadata", {}).get("resourceVersion")
            status, _ = client.call("PUT", f"{path}/{name}", body)
        statuses.append(status)


def memory(pid: int) -> dict[str, float]:
    """The process's sizes in MiB. It exits if the server has."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        lines = []
    sizes = {line.split(":")[0]: int(line.split()[1]) / 1024 for line in lines if line.endswith(" kB")}
    if "RssAnon" not in sizes:
        sys.exit("the server was killed")
    return sizes


def measure(monitor: Client, pid: int, seconds: int) -> list[float]:
    """Prints the memory and the pools every few seconds, and returns the unreported MiB of each second."""
    unreported: list[float] = []
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        peak = 0.0
        for _ in range(10):
            time.sleep(0.1)
            peak = max(peak, memory(pid)["RssAnon"])
        status, text = monitor.call("GET", "/metrics")
        anonymous = memory(pid)["RssAnon"]
        if status != 200:
            continue
        values = dict(line.rsplit(" ", 1) for line in text.decode().splitlines() if line.startswith("caravel_"))
        pools = {pool: round(float(values[f"caravel_{pool}_bytes"]) / 2**20) for pool in POOLS}
        if len(unreported) % 3 == 0:
            print(f"{anonymous:4.0f} MiB, at most {peak:4.0f}:", *(f"{pool} {size}" for pool, size in pools.items()), flush=True)
        unreported.append(anonymous - sum(pools.values()))
    return unreported


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--server", required=True)
    parser.add_argument("--ca", type=Path, required=True)
    parser.add_argument("--pid", type=int, required=True, help="the server's process")
    parser.add_argument("--seed", required=True)
    parser.add_argument("--write", type=int, required=True, help="seconds in which the tenants write")
    parser.add_argument("--rest", type=int, required=True, help="seconds after that, in which only the controllers do")
    options = parser.parse_args()
    monitoring, *tokens = os.environ["TOKENS"].split()
    stop = threading.Event()
    statuses: list[int] = []
    unread_watches: list[Any] = []
    for number, token in enumerate(tokens if options.write else [], 1):
        namespace = f"tenant-{number}"
        for api_version, resource, _ in KINDS:
            unread_watches.append(Client(options.server, token))
            unread_watches[-1].send("GET", f"{collection(api_version, namespace, resource)}?watch=true")
            client = grpc_client(options.server, options.ca, token)
            unread_watches.append((client, grpc_watch(client, api_version, namespace, resource)))
        for writer in range(WRITERS):
            prefix = f"t{number}w{writer}"
            arguments = (Client(options.server, token), namespace, random.Random(f"{options.seed} {prefix}"), prefix, stop, statuses)
            threading.Thread(target=write, args=arguments, daemon=True).start()
    monitor = Client(options.server, monitoring)
    unreported = measure(monitor, options.pid, options.write)
    stop.set()
    unreported += measure(monitor, options.pid, options.rest)
    counts = collections.Counter(statuses)
    median = statistics.median(unreported)
    print(f"statuses: {dict(counts)}; unreported MiB: median {median:.0f}, at most {max(unreported):.0f}")
    if options.write and counts[200] + counts[201] < len(KINDS):
        sys.exit("too few writes succeeded to measure anything")
    if median > UNREPORTED:
        sys.exit(f"the pools do not report {median:.0f} MiB of the server's memory")


if __name__ == "__main__":
    main()
