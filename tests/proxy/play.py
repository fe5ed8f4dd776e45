"""One case on one proxy: the client's connection, and the steps that scenarios are made of."""

import dataclasses
import itertools
import os
import socket
import ssl
import threading
from random import Random

from .peers import http1
from .peers.backend import Backend, Handler, Responder
from .peers.client import Http1Stream, Stream
from .peers.http2 import Http2Connection, Http2Stream
from .peers.message import Exchange, Request, Response
from .peers.wire import PATIENCE, Wire

SERIALS = itertools.count()


def tls_context(protocol: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    # Handshakes are much of the cost, and some systems prefer a slow curve.
    context.set_ecdh_curve("prime256v1")
    context.set_alpn_protocols([protocol])
    return context


TLS = {"https": tls_context("http/1.1"), "h2": tls_context("h2")}


@dataclasses.dataclass(frozen=True)
class Target:
    address: str
    ports: tuple[int, int]
    host: str
    is_nginx: bool


class Play:
    def __init__(self, backend: Backend, target: Target, protocol: str, random: Random) -> None:
        """`protocol` is http, https or h2."""
        self.backend, self.target, self.protocol, self.random = backend, target, protocol, random
        self.exchanges: list[Exchange] = []
        self.transcript: list[str] = []
        # Prefixes of the observations that a race decides in any proxy.
        self.racy: tuple[str, ...] = ()
        self.port = target.ports[protocol in TLS]
        connection = socket.create_connection((target.address, self.port), PATIENCE)
        if protocol in TLS:
            connection = TLS[protocol].wrap_socket(connection, server_hostname=target.host)
        self.wire = Wire(connection, "client", self.transcript)
        self.http2 = Http2Connection(self.wire) if protocol == "h2" else None

    def start(self, request: Request, response: Response | None = None, handler: Handler = Responder.serve) -> Stream:
        """Writes the request's head. The backend will call `handler` with it."""
        exchange = Exchange(f"{os.getpid():08}-{next(SERIALS):08}", request, response or Response())
        self.exchanges.append(exchange)
        served = exchange
        if self.target.is_nginx:
            # See `interim_responses` in listed.py. The copy shares what the backend records.
            served = dataclasses.replace(exchange, response=dataclasses.replace(exchange.response, interim=()))
        self.backend.expected[exchange.token] = (served, handler, self.transcript)
        if not self.http2:
            return Http1Stream(self.wire, exchange, self.target.host)
        stream = Http2Stream(self.http2, exchange, self.target.host)
        if self.target.is_nginx:
            # nginx disconnects an HTTP/2 client that sends trailers.
            stream.request = dataclasses.replace(request, trailers=())
        return stream

    def fetch(self, request: Request, response: Response | None = None, handler: Handler = Responder.serve) -> Exchange:
        stream = self.start(request, response, handler)
        self.finish(stream)
        return stream.exchange

    def finish(self, stream: Stream, offset: int = 0) -> None:
        """Sends the rest of the body before it reads, as simple clients do."""
        stream.send_rest(offset)
        self.wire.flush()
        if self.wire.write_failed:
            stream.exchange.notes["client.upload"] = "failed"
        stream.read()

    def probe(self) -> None:
        """Notes whether the connection serves another request, or closes as it has announced."""
        last = self.exchanges[-1]
        if not self.http2 and not http1.is_persistent(last.received, last.request.version):
            extra = self.wire.read_until_closed()
            last.notes["connection"] = f"closed after {extra[:80]!r}" if extra else "closed"
            return
        received = self.fetch(Request(), Response(body=b"probe")).received
        self.forget(self.exchanges[-1])
        last.notes["connection"] = "usable" if received.body == b"probe" else received.start or "lost"

    def forget(self, exchange: Exchange) -> None:
        """Leaves it out of the comparison."""
        self.exchanges.remove(exchange)
        del self.backend.expected[exchange.token]

    def settle(self) -> None:
        """Waits until the backend has finished with every request that has reached it."""
        for exchange in self.exchanges:
            for arrival in exchange.arrivals:
                wait(self.wire, arrival.done)

    def close(self) -> None:
        self.wire.socket.close()
        for exchange in self.exchanges:
            del self.backend.expected[exchange.token]


def wait(wire: Wire, event: threading.Event) -> None:
    """Orders a step of one peer after a step of the other."""
    wire.flush()
    if not event.wait(PATIENCE):
        raise TimeoutError
