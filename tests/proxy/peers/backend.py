"""The recording backend: a port for each Service, and a thread for each connection.

The proxies share its connections among cases. So it never closes one that a proxy may still take for usable.
"""

import contextlib
import socket
import threading
from collections.abc import Callable

from . import http1
from .message import MARK, TOKEN, Arrival, Exchange, Received, tokens, values
from .wire import PATIENCE, Closed, Wire


class Responder:
    """The backend's side of one request."""

    def __init__(self, wire: Wire, exchange: Exchange, request: Received) -> None:
        self.wire, self.request = wire, request
        self.response, self.notes = exchange.response, exchange.notes
        self.body = http1.Body(wire, request, is_response=False)
        self.has_body = not request.start.startswith("HEAD ") and self.response.status[:3] not in ("101", "204", "304")

    def read(self, size: int | None = None) -> None:
        """Until `size` bytes of the body have arrived in all, or to its end."""
        self.body.read(size)

    def abort(self) -> None:
        self.wire.leave("reset")

    def send_head(self) -> None:
        response = self.response
        for status, fields in response.interim:
            self.wire.write(http1.head(f"HTTP/1.1 {status}", fields))
        framing = {
            "length": [("Content-Length", str(len(response.body)))],
            "chunked": [("Transfer-Encoding", "chunked")],
            "close": [("Connection", "close")],
            "none": [],
        }[response.framing]
        self.wire.write(http1.head(f"{response.version} {response.status}", [(MARK, "1"), *response.headers, *framing]))

    def send(self, data: bytes) -> None:
        if self.has_body:
            self.wire.write(http1.chunk(data) if self.response.framing == "chunked" else data)

    def end(self) -> None:
        response = self.response
        if self.has_body and response.framing == "chunked":
            self.wire.write(http1.last_chunk(response.trailers))
        if response.framing == "close" or response.version == "HTTP/1.0" or "close" in tokens(response.headers, "connection"):
            self.wire.leave("half-close")
        self.wire.flush()

    def respond(self) -> None:
        self.send_head()
        self.send(self.response.body)
        self.end()

    def serve(self) -> None:
        """As an ordinary server does."""
        if "100-continue" in tokens(self.request.headers, "expect"):
            self.wire.write(http1.head("HTTP/1.1 100 Continue", ()))
        self.read()
        if self.request.state == "complete":
            self.respond()


Handler = Callable[[Responder], None]


class Backend:
    def __init__(self) -> None:
        self.expected: dict[str, tuple[Exchange, Handler, list[str]]] = {}
        # Requests that no client has sent, as when a proxy takes a body for a request.
        self.strays: list[str] = []

    def listen(self, address: str, ports: dict[str, int], serve: Callable[["Backend", socket.socket, str], None]) -> None:
        def accept(listener: socket.socket, service: str) -> None:
            while True:
                threading.Thread(target=serve, args=(self, listener.accept()[0], service), daemon=True).start()

        for service, port in ports.items():
            listener = socket.create_server((address, port), backlog=1024)
            threading.Thread(target=accept, args=(listener, service), daemon=True).start()

    def serve(self, connection: socket.socket, service: str) -> None:
        wire = Wire(connection, "backend", [])
        with connection, contextlib.suppress(Closed):
            while connection.fileno() >= 0 and self.serve_request(wire, service):
                wire.transcript = []

    def serve_request(self, wire: Wire, service: str) -> bool:
        """Returns whether the connection can take another."""
        wire.socket.settimeout(None)
        request = http1.read_head(wire)
        wire.socket.settimeout(PATIENCE)
        token = "".join(values(request.headers, TOKEN))
        if not token:
            self.strays.append("\n".join(wire.transcript) or request.start)
        if not (expected := self.expected.get(token)):
            return False
        exchange, handler, transcript = expected
        transcript += wire.transcript
        wire.transcript, wire.fragments = transcript, None
        arrival = Arrival(service, request)
        exchange.arrivals.append(arrival)
        try:
            handler(Responder(wire, exchange, request))
            wire.flush()
        except TimeoutError:
            exchange.notes["stalled"] = "the backend"
            return False
        finally:
            arrival.done.set()
        return request.state == "complete"
