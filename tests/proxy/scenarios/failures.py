"""A peer that vanishes or falls silent. The other must learn of it, and never take half a message for a whole one."""

from threading import Event

from ..cases import scenario
from ..peers.backend import Responder
from ..peers.client import Stream
from ..peers.http2 import Http2Stream
from ..peers.message import Request, Response
from ..play import Play, wait

BODY = b"0123456789" * 100
FIRST = 500
# In HTTP/2, a client closes only its stream instead of half of the connection.
DEPARTURES = ["close", "reset", "half-close"]
BAD_CHUNKS = {"size": b"zz\r\n", "negative": b"-1\r\n", "overflow": b"1" + b"0" * 16 + b"\r\n", "too-long": b"1\r\nabc\r\n0\r\n\r\n"}


def depart(play: Play, stream: Stream, how: str) -> None:
    if how == "half-close" and isinstance(stream, Http2Stream):
        stream.cancel()
        play.wire.flush()
        play.settle()
        play.probe()
    else:
        play.wire.leave(how)


def start_upload(play: Play, streamed: bool) -> Stream:
    """Returns when the backend has the first part."""
    has_first = Event()

    def handler(backend: Responder) -> None:
        backend.read(FIRST)
        has_first.set()
        backend.serve()

    stream = play.start(Request("POST", body=BODY, streamed=streamed), handler=handler)
    stream.send(BODY[:FIRST])
    wait(play.wire, has_first)
    return stream


@scenario([f"{framing}-{how}" for framing in ("length", "chunked") for how in DEPARTURES], delayed=True)
def client_leaves_upload(play: Play, variant: str) -> None:
    framing, _, how = variant.partition("-")
    depart(play, start_upload(play, streamed=framing == "chunked"), how)


@scenario([f"{when}-{how}" for when in ("waiting", "reading") for how in DEPARTURES], delayed=True)
def client_leaves(play: Play, variant: str) -> None:
    when, _, how = variant.partition("-")
    has_request = Event()

    def handler(backend: Responder) -> None:
        backend.read()
        if when == "reading":
            backend.send_head()
            backend.send(BODY)
        has_request.set()
        backend.notes["backend.until-closed"] = repr(backend.wire.read_until_closed())

    stream = play.start(Request(), Response(framing="chunked"), handler)
    wait(play.wire, has_request)
    if when == "reading":
        stream.read(len(BODY))
    depart(play, stream, how)


@scenario(BAD_CHUNKS, "h1", delayed=True)
def client_breaks_chunk(play: Play, variant: str) -> None:
    stream = start_upload(play, streamed=True)
    play.wire.write(BAD_CHUNKS[variant])
    stream.read()
    play.probe()


@scenario(["short", "long"], "h2")
def client_breaks_length(play: Play, variant: str) -> None:
    stream = start_upload(play, streamed=False)
    stream.send(BODY if variant == "long" else b"0", is_last=True)
    stream.read()
    play.probe()


@scenario([f"{method}-{how}" for method in ("GET", "POST") for how in ("close", "reset", "mid-head")], delayed=True)
def backend_drops(play: Play, variant: str) -> None:
    method, _, how = variant.partition("-")

    def handler(backend: Responder) -> None:
        backend.read()
        if how == "mid-head":
            backend.wire.write(b"HTTP/1.1 200 OK\r\nContent-Le")
        backend.wire.leave("reset" if how == "reset" else "close")

    play.fetch(Request(method, body=play.random.choice([b"", BODY]) if method == "POST" else None), handler=handler)
    play.probe()


@scenario(["length-close", "length-reset", "chunked-close", "chunked-reset", "close-reset", *(f"chunked-{bad}" for bad in BAD_CHUNKS)], delayed=True)
def backend_breaks_body(play: Play, variant: str) -> None:
    framing, _, how = variant.partition("-")
    has_first = Event()

    def handler(backend: Responder) -> None:
        backend.read()
        backend.send_head()
        backend.send(BODY[:FIRST])
        wait(backend.wire, has_first)
        if how in BAD_CHUNKS:
            backend.wire.write(BAD_CHUNKS[how])
        else:
            backend.wire.leave(how)

    stream = play.start(Request(), Response(body=BODY, framing=framing), handler)
    stream.read(FIRST)
    has_first.set()
    stream.read()
    if play.http2:
        play.probe()


@scenario(["GET", "HEAD"])
def backend_is_down(play: Play, variant: str) -> None:
    play.fetch(Request(variant, "/dead"))
    play.probe()


@scenario(1, sites="annotated")
def backend_is_silent(play: Play, _: str) -> None:
    def handler(backend: Responder) -> None:
        backend.wire.read_until_closed()

    # On a busy machine, the second may pass before the backend has read the request.
    play.racy = ("backend",)
    play.fetch(Request("POST", "/impatient", body=b""), handler=handler)
    play.probe()
