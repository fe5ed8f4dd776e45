"""Streams that last longer than their timeout, that flow both ways, or that are cancelled."""

import time
from threading import Event

from ..cases import scenario
from ..peers.backend import Responder
from ..peers.client import Stream
from ..peers.http2 import PING, Http2Stream
from ..peers.message import Request, Response
from ..peers.wire import PATIENCE, Wire
from ..play import Play
from ..sites import BRIEF

CONTENT_TYPE = ("Content-Type", "application/grpc")
REPLY = Response(headers=[CONTENT_TYPE], trailers=[("grpc-status", "0")])
# This many pauses outlast the brief timeout by half.
TICKS, PAUSE = 12, BRIEF / 8


def call(path: str) -> Request:
    return Request("POST", path, [CONTENT_TYPE, ("TE", "trailers")], body=b"", streamed=True)


def tick(peer: Responder | Stream, wire: Wire) -> None:
    for _ in range(TICKS):
        peer.send(b".")
        wire.flush()
        time.sleep(PAUSE)


def echo(backend: Responder) -> None:
    """Returns each part of the request as it arrives."""
    backend.send_head()
    sent = 0
    while backend.request.state == "open" or sent < len(backend.request.body):
        backend.read(sent + 1)
        if part := bytes(backend.request.body[sent:]):
            backend.send(part)
            sent += len(part)
    if backend.request.state == "complete":
        backend.end()


def converse(play: Play, stream: Stream, turns: int) -> None:
    """Each message is sent only when the previous one has returned."""
    for _ in range(turns):
        message = play.random.randbytes(play.random.choice([1, 5, 100, 1000]))
        expected = len(stream.exchange.received.body) + len(message)
        stream.send(message)
        stream.read(expected)


@scenario(["upload", "download"], sites="annotated", timed=True)
def long_body(play: Play, variant: str) -> None:
    def handler(backend: Responder) -> None:
        backend.read()
        backend.send_head()
        if variant == "download":
            tick(backend, backend.wire)
        backend.end()

    stream = play.start(Request("POST", "/brief", body=b"", streamed=True), Response(framing="chunked"), handler)
    if variant == "upload":
        tick(stream, play.wire)
    play.finish(stream)


@scenario(["client-listens", "backend-listens", "both-silent"], "h2", sites="annotated", timed=True)
def long_stream(play: Play, variant: str) -> None:
    """After a greeting in each direction, at most one side sends. Both keep their bodies open."""

    def handler(backend: Responder) -> None:
        backend.read(1)
        backend.send_head()
        backend.send(b"!")
        if variant == "client-listens":
            tick(backend, backend.wire)
        backend.read()
        if backend.request.state == "complete":
            backend.end()

    stream = play.start(call("/brief-grpc"), REPLY, handler)
    stream.send(b"!")
    stream.read(1)
    if variant == "backend-listens":
        tick(stream, play.wire)
    else:
        stream.read(1 + TICKS)
    if stream.exchange.received.state == "open":
        play.finish(stream)


@scenario(3, "h2", sites="annotated", delayed=True)
def two_way(play: Play, _: str) -> None:
    streams = [play.start(call("/grpc"), REPLY, echo) for _stream in range(play.random.randint(1, 4))]
    for stream in play.random.choices(streams, k=6):
        converse(play, stream, play.random.randint(1, 3))
    for stream in streams:
        play.finish(stream)


@scenario(["client", "backend"], "h2", sites="annotated", delayed=True)
def cancelled_stream(play: Play, variant: str) -> None:
    """One side cancels a two-way stream. The other side learns of it, and a second stream goes on."""
    has_reply = Event()

    def abort(backend: Responder) -> None:
        backend.read(1)
        backend.send_head()
        backend.send(b"!")
        has_reply.wait(PATIENCE)
        backend.abort()

    watch = play.start(call("/grpc"), REPLY, echo)
    converse(play, watch, 1)
    stream = play.start(call("/grpc"), REPLY, abort if variant == "backend" else echo)
    assert isinstance(stream, Http2Stream)
    stream.send(b"!")
    stream.read(1)
    has_reply.set()
    if variant == "client":
        stream.cancel()
    else:
        # nginx holds its reset back until the client sends something.
        deadline = time.monotonic() + PATIENCE
        while play.target.is_nginx and not stream.is_reset and time.monotonic() < deadline:
            stream.connection.write(PING, 0, 0, bytes(8))
            stream.connection.receive()
        # The proxy may close its connection to the backend, or keep it.
        play.racy = ("backend.body",)
        stream.read()
    converse(play, watch, 2)
    play.finish(watch)


@scenario(["plain", "grpc"], "h2", sites="annotated", delayed=True)
def cancelled_burst(play: Play, variant: str) -> None:
    """Requests arrive together with their cancellations, as when a page is left. An earlier stream goes on."""
    watch = play.start(call("/grpc"), REPLY, echo)
    converse(play, watch, 1)
    streams = [play.start(call("/grpc") if variant == "grpc" else Request(), REPLY) for _ in range(play.random.randint(21, 100))]
    for stream in streams:
        assert isinstance(stream, Http2Stream)
        stream.cancel()
        # Whether it still reaches the backend is a race.
        play.forget(stream.exchange)
    converse(play, watch, 2)
    play.finish(watch)
    play.probe()
