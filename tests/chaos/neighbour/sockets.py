"""Connections that a load opens and holds, without finishing their requests or reading their responses."""

import re
import socket
import ssl
import struct
import time
from collections.abc import Iterator
from contextlib import suppress

from api import INTERRUPTED, REQUEST_TIMEOUT

from neighbour.episode import Episode
from neighbour.verdict import Outcome, classify

# Seconds for opening all of an episode's connections, and again for their first responses.
PATIENCE = 20
# Seconds after which a peer that does not read is left with what it got.
SEND_TIMEOUT = 0.5
# OUT_OF_RANGE and RESOURCE_EXHAUSTED for a size, DEADLINE_EXCEEDED, UNAUTHENTICATED.
GRPC_REFUSALS = {4, 8, 11, 16}
HEADERS, RST_STREAM, SETTINGS = 1, 3, 4
# `:status: 200` in HPACK's static table.
STATUS_200 = b"\x88"


def flood(it: Episode, count: int, data: bytes, address: str = "", tls: ssl.SSLContext | None = None) -> list[socket.socket]:
    """Sends `data` on each of `count` connections: to the episode's server, or to another HOST:PORT of the lab."""
    host, port = (address or it.server.address).split(":")
    tls = tls if address else tls or it.server.tls
    connections, end = [], time.monotonic() + PATIENCE
    for _ in range(count):
        if time.monotonic() > end or INTERRUPTED.is_set():
            break
        try:
            connection = socket.create_connection((host, int(port)), REQUEST_TIMEOUT, (it.cluster.stranger, 0) if address else None)
            connection = it.held.enter_context(tls.wrap_socket(connection, server_hostname=host) if tls else connection)
        except OSError:
            it.record(Outcome.UNANSWERED)
            continue
        connection.settimeout(SEND_TIMEOUT)
        # If the peer has refused the request, its response is read later.
        with suppress(OSError):
            connection.sendall(data)
        connections.append(connection)
    return connections


def record_responses(it: Episode, connections: list[socket.socket], *, unfinished: bool = False, guard: str = "") -> None:
    """Reads the start of each HTTP/1.1 response. An `unfinished` request is accepted if the peer still waits for its rest."""
    end = time.monotonic() + (1 if unfinished else PATIENCE)
    for connection in connections:
        connection.settimeout(max(0.001, end - time.monotonic()))
        try:
            text = connection.recv(2048).decode(errors="replace")
        except TimeoutError:
            it.record(Outcome.ACCEPTED if unfinished else Outcome.UNANSWERED)
            continue
        except OSError:
            text = ""
        if grpc := re.search(r"grpc-status: (\d+)", text):
            it.record(Outcome.REFUSED if int(grpc[1]) in GRPC_REFUSALS else Outcome.INVALID, text)
        elif status := re.match(r"HTTP/1.1 (\d+)", text):
            it.record(classify(int(status[1]), text, guard), text)
        else:
            # Closing a connection is how a full pool of connections refuses.
            it.record(Outcome.INVALID if text else Outcome.REFUSED, text)


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload


def literal(text: str) -> bytes:
    """An HPACK string, whose length is an integer with a prefix of 7 bits."""
    if len(text) < 127:
        return bytes([len(text)]) + text.encode()
    length, rest = [127], len(text) - 127
    while rest >= 128:
        length.append(128 | rest % 128)
        rest //= 128
    return bytes([*length, rest]) + text.encode()


def http2_gets(streams: int, scheme: str, host: str, path: str, headers: dict[str, str]) -> bytes:
    """All that a client sends for that many requests. It never extends the flow control window."""
    fields = {":method": "GET", ":scheme": scheme, ":authority": host, ":path": path} | headers
    block = b"".join(b"\0" + literal(name.lower()) + literal(value) for name, value in fields.items())
    preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0)
    end_of_stream_and_headers = 5
    return preface + b"".join(frame(HEADERS, end_of_stream_and_headers, 2 * index + 1, block) for index in range(streams))


def frames(connection: socket.socket, end: float) -> Iterator[tuple[int, int, bytes]]:
    """The kind, stream and payload of each frame that arrives until `end`."""
    data = b""
    with suppress(OSError):
        while True:
            connection.settimeout(max(0.001, end - time.monotonic()))
            if not (more := connection.recv(65536)):
                return
            data += more
            while len(data) >= (size := 9 + int.from_bytes(data[:3], "big")):
                kind, flags, stream = struct.unpack(">BBI", data[3:9])
                if kind == SETTINGS and not flags:
                    connection.sendall(frame(SETTINGS, 1, 0))
                yield kind, stream, data[9:size]
                data = data[size:]


def record_streams(it: Episode, connections: list[socket.socket], streams: int) -> None:
    """Only 200 is decoded. Any other status counts as no response, so that a mistaken request cannot pass for load."""
    end = time.monotonic() + PATIENCE
    for connection in connections:
        is_accepted: dict[int, bool] = {}
        for kind, stream, payload in frames(connection, end):
            if kind in (HEADERS, RST_STREAM):
                is_accepted.setdefault(stream, kind == HEADERS and payload.startswith(STATUS_200))
            if len(is_accepted) == streams:
                break
        for index in range(streams):
            it.record(Outcome.ACCEPTED if is_accepted.get(2 * index + 1) else Outcome.UNANSWERED)
