"""A tenant opens many watches of one large ConfigMap over each transport, and reads their first event. The server must not keep it for each.

TOKENS is as for tenant_memory.py.
"""

import argparse
import os
import sys
from collections.abc import Callable
from pathlib import Path

from tenant_memory import Client, collection, grpc_client, grpc_watch, memory

NAMESPACE, SELECTOR = "tenant-1", "metadata.name=large"
MAPS = collection("v1", NAMESPACE, "configmaps")
SIZE, WATCHES = 900_000, 100
# The MiB that the watches of one transport may add. A copy for each would take 86.
MAX_GROWTH = 40
HANDSHAKE = {"Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": "13", "Sec-WebSocket-Key": "A" * 22 + "=="}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--server", required=True)
    parser.add_argument("--ca", type=Path, required=True)
    parser.add_argument("--pid", type=int, required=True, help="the server's process")
    options = parser.parse_args()
    token = os.environ["TOKENS"].split()[1]
    writer, stub = Client(options.server, token), grpc_client(options.server, options.ca, token)
    assert writer.call("POST", MAPS, {"metadata": {"name": "large"}, "data": {"a": "x" * SIZE}})[0] == 201

    def over_http(headers: dict[str, str]) -> object:
        client = Client(options.server, token)
        client.headers |= headers
        client.send("GET", f"{MAPS}?watch=true&fieldSelector={SELECTOR}")
        # Only the event has a closing brace before a newline.
        received = bytearray()
        while b"}\n" not in received[-16:]:
            data = client.connection.sock.recv(1 << 16)
            assert data, received[:300]
            received += data
        assert len(received) > SIZE, received[:300]
        return client

    def over_grpc() -> object:
        watch = grpc_watch(stub, "v1", NAMESPACE, "configmaps", field_selector=SELECTOR)
        assert len(next(watch).object) > SIZE
        return watch

    transports: dict[str, Callable[[], object]] = {"HTTP": lambda: over_http({}), "gRPC": over_grpc, "WebSocket": lambda: over_http(HANDSHAKE)}
    # All stay open, so that no transport can reuse the memory of another.
    watches = []
    for name, open_watch in transports.items():
        before = memory(options.pid)["RssAnon"]
        watches += [open_watch() for _ in range(WATCHES)]
        growth = memory(options.pid)["RssAnon"] - before
        print(f"{WATCHES} idle watches over {name}: {growth:.0f} MiB", flush=True)
        if growth > MAX_GROWTH:
            sys.exit(f"idle watches over {name} keep their events")


if __name__ == "__main__":
    main()
