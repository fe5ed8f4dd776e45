"""The backend's side of HTTP/2 without TLS, as gRPC servers speak it: a thread reads each connection, and another handles each stream.

It ignores flow control, so a scenario must send less than 64 KiB on a stream.
"""

import contextlib
import socket
import threading

from .backend import Backend, Responder
from .http2 import ACK, DATA, END_HEADERS, END_STREAM, HEADERS, PING, PREFACE, RST_STREAM, SETTINGS, Frames, lowercase
from .message import MARK, TOKEN, Arrival, Exchange, Fields, Received, values
from .wire import PATIENCE, Closed, Wire

REFUSED_STREAM, INTERNAL_ERROR = 7, 2


class Connection(Frames):
    def __init__(self, connection: socket.socket) -> None:
        super().__init__(Wire(connection, "backend", []))
        # It guards the writes, and announces changes of the requests.
        self.changed = threading.Condition()
        self.requests: dict[int, Received] = {}

    def write(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        with self.changed, contextlib.suppress(OSError):
            self.wire.socket.sendall(self.frame(kind, flags, stream, payload))

    def write_fields(self, stream: int, fields: Fields, flags: int = 0) -> None:
        with self.changed:
            self.write(HEADERS, END_HEADERS | flags, stream, self.encoder.encode(lowercase(fields), huffman=False))

    def receive(self) -> int | None:
        """Reads one frame. Returns the stream that it has opened, if any."""
        kind, flags, stream, payload = self.read_frame()
        if kind in (SETTINGS, PING) and not flags & ACK:
            self.write(kind, ACK, 0, payload if kind == PING else b"")
        is_new = kind == HEADERS and stream not in self.requests
        with self.changed:
            if is_new:
                self.requests[stream] = head(self.decoder.decode(payload))
            elif kind == HEADERS:
                self.requests[stream].trailers = self.decoder.decode(payload)
            if (request := self.requests.get(stream)) and request.state == "open":
                request.body += payload if kind == DATA else b""
                if kind == RST_STREAM:
                    request.state = "cut"
                elif kind in (DATA, HEADERS) and flags & END_STREAM:
                    request.state = "complete"
            self.changed.notify_all()
        return stream if is_new else None

    def end(self) -> None:
        with self.changed:
            for request in self.requests.values():
                request.state = "cut" if request.state == "open" else request.state
            self.changed.notify_all()


def head(fields: Fields) -> Received:
    (method,), (path,) = values(fields, ":method"), values(fields, ":path")
    headers = [("host" if name == ":authority" else name, value) for name, value in fields]
    return Received(f"{method} {path} HTTP/2", [field for field in headers if not field[0].startswith(":")])


class StreamResponder(Responder):
    def __init__(self, connection: Connection, stream: int, exchange: Exchange) -> None:
        self.connection, self.stream, self.request = connection, stream, connection.requests[stream]
        self.wire, self.response, self.notes = connection.wire, exchange.response, exchange.notes

    def read(self, size: int | None = None) -> None:
        request, changed = self.request, self.connection.changed
        with changed:
            if not changed.wait_for(lambda: request.state != "open" or (size is not None and len(request.body) >= size), PATIENCE):
                raise TimeoutError

    def send_head(self) -> None:
        self.connection.write_fields(self.stream, [(":status", self.response.status[:3]), (MARK, "1"), *self.response.headers])

    def send(self, data: bytes) -> None:
        self.connection.write(DATA, 0, self.stream, data)

    def end(self) -> None:
        self.connection.write_fields(self.stream, self.response.trailers, END_STREAM)

    def abort(self) -> None:
        self.connection.write(RST_STREAM, 0, self.stream, INTERNAL_ERROR.to_bytes(4))


def serve(backend: Backend, accepted: socket.socket, service: str) -> None:
    connection = Connection(accepted)
    with accepted, contextlib.suppress(Closed):
        connection.greet()
        connection.wire.read(len(PREFACE))
        while True:
            if stream := connection.receive():
                threading.Thread(target=serve_stream, args=(backend, connection, stream, service), daemon=True).start()
    connection.end()


def serve_stream(backend: Backend, connection: Connection, stream: int, service: str) -> None:
    request = connection.requests[stream]
    if not (expected := backend.expected.get("".join(values(request.headers, TOKEN)))):
        connection.write(RST_STREAM, 0, stream, REFUSED_STREAM.to_bytes(4))
        return
    exchange, handler, _ = expected
    arrival = Arrival(service, request)
    exchange.arrivals.append(arrival)
    try:
        handler(StreamResponder(connection, stream, exchange))
    except TimeoutError:
        exchange.notes["stalled"] = "the backend"
    finally:
        arrival.done.set()
