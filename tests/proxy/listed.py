"""The differences from nginx that are right: deliberate ones, and those where nginx 1.22 is behind the RFCs. A fault is never listed.

No entry excuses a case. Each turns what was seen of nginx into exactly what is required of Caravel.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from urllib.parse import unquote

from . import view
from .cases import Case
from .peers.message import Exchange
from .view import View


@dataclass(frozen=True)
class Entry:
    # A scenario and its variants, each with a protocol if only that one differs.
    cases: str
    reason: str
    # Caravel treats them as nginx treats this other variant...
    like: str = ""
    # ...or the same one, but without the observations that start with these words, and with those of `sees`.
    lacks: str = ""
    sees: View = field(default_factory=dict)

    def covers(self, case: Case) -> bool:
        scenario, *variants = self.cases.split()
        return scenario == case.scenario.name and (case.variant in variants or f"{case.variant}/{case.protocol}" in variants)


def forwards(start: str) -> View:
    return {"backend.request": f"{start} HTTP/1.1"}


def header(side: str, *lines: tuple[str, str]) -> View:
    return view.fields(f"{side}.header", lines)


RESET = {"client.status": "none"}
KEPT = {"backend.body": "b'!............'", "client.body": "b'!'", "client.trailer.grpc-status": "grpc-status: 0"}
UPGRADE = "backend.header.upgrade backend.header.connection backend.header.http2-settings"
HOP_BY_HOP = "The header is for one connection only (RFC 9110 7.6.1)."
BACKEND_DECIDES = "It cannot change the route or the framing, so the backend decides."
NOT_A_URI = "A URI cannot contain these characters unescaped (RFC 3986 2)."
DISCARDED = "In HTTP/1, hyper sends only declared trailers, and to a client only if it accepts them (RFC 9110 6.5.1)."
ESCALATED = "The h2 library treats a field that it cannot decode as a connection error (RFC 9113 5.4.1)."
ENTRIES = [
    Entry("path escaped-slash", "An escaped slash separates no segments (RFC 3986 2.2).", sees={"backend.service": "root"}),
    Entry("path dots-escaped-slash dots-parameter dots-backslash", "Only some backends would see a dot segment.", like="dots-above-root"),
    Entry("path query-quotes/h1 query-latin-1/h1 angles/h1 backtick/h1 latin-1-raw/h1", NOT_A_URI, like="dots-above-root"),
    Entry("path query-quotes/h2 query-latin-1/h2 angles/h2 backtick/h2 latin-1-raw/h2", NOT_A_URI, lacks="backend client", sees=RESET),
    Entry("path fragment", "A request target has no fragment (RFC 9112 3.2).", like="prefix"),
    Entry("path bad-escape", BACKEND_DECIDES, like="empty-query", sees=forwards("GET /a%zz")),
    Entry("path short-escape", BACKEND_DECIDES, like="empty-query", sees=forwards("GET /a%")),
    Entry("path escaped-nul", BACKEND_DECIDES, like="empty-query", sees=forwards("GET /a%00")),
    Entry("method TRACE", BACKEND_DECIDES, like="MKCOL", sees=forwards("TRACE /")),
    Entry("method get", "A method is any token (RFC 9110 9.1).", like="MKCOL", sees=forwards("get /")),

    Entry("request-headers underscore", "A name is any token (RFC 9110 5.1).", sees=header("backend", ("X_a", "1"), ("X.b", "2"))),
    Entry("request-headers other-origin", "Only a trusted proxy may set them.", lacks="backend.header.forwarded backend.header.x-forwarded-user"),
    Entry("request-headers credentials", "It is for the next proxy only (RFC 9110 11.7.2).", lacks="backend.header.proxy-authorization"),
    Entry("response-headers challenges", "It is for the next client only (RFC 9110 11.7.1).", lacks="client.header.proxy-authenticate"),
    Entry("connection-headers nominated proxy-connection", HOP_BY_HOP, lacks="backend.header.x-a backend.header.proxy-connection"),
    Entry("response-headers nominated proxy-connection", HOP_BY_HOP, lacks="client.header.x-a client.header.proxy-connection"),
    Entry("response-headers upgrade-offer", HOP_BY_HOP, lacks="client.header.upgrade"),
    Entry("response-headers server", "The header describes the origin (RFC 9110 10.2.4).", sees=header("client", ("server", "backend/1"))),
    Entry("response-headers accel", "It instructs nginx, of which there may be one in front.", sees=header("client", ("x-accel-buffering", "no"))),

    Entry("framing 204-with-length/h1", "A 204 has no Content-Length (RFC 9110 8.6).", like="204"),
    Entry("framing 304-with-length/h1", "hyper omits a 304's Content-Length, which is optional (RFC 9110 8.6).", like="304"),
    Entry("trailers response-undeclared/h1 response-unasked/h1", DISCARDED, lacks="client.trailer"),
    Entry("expect waits/h2 backend-ignores/h2", "The client waits for it in HTTP/2 too (RFC 9110 10.1.1).", sees={"client.interim": "100"}),
    Entry("duplex full", "A response may start early (RFC 9110 7.5). nginx then stops sending the request.", like="half"),
    Entry("long-stream backend-listens", "A stream that is busy in one direction is not idle. nginx times out on the backend.", sees=KEPT),
    Entry("tunnel half-close", "A tunnel passes a half-close on, as TCP does.", sees={"client.until-closed": "b'farewell'"}),
    Entry("declined-upgrade h2c h2c-in-list tls", "Requests inside that tunnel would pass no rule.", lacks=UPGRADE),
    Entry("declined-upgrade 1.0", "HTTP/1.0 has no upgrades (RFC 9110 7.8).", lacks=UPGRADE),

    Entry("raw-request no-colon bad-name control two-spaces host-with-user", "It is malformed (RFC 9112 2.2, 3, 3.2).", like="nul"),
    Entry("raw-request host-as-port", "A port is a number (RFC 9112 3.2).", like="nul"),
    Entry("raw-request version-1.2 version-3", "hyper takes a version that HTTP/1 does not have for malformed.", like="nul"),
    Entry("raw-request huge", "That status is for large headers (RFC 6585 5).", sees={"client.status": "431"}),
    Entry("raw-request coding-gzip coding-unknown", "The manual gives 400 for any body of uncertain length.", like="chunks-twice"),
    Entry("raw-request length-twice", "Equal lengths count as one (RFC 9110 8.6).", like="valid"),
    Entry("raw-request chunks-after-length chunks-before-length", "Chunks win (RFC 9112 6.1).", like="chunks", sees={"connection": "closed"}),
    Entry("raw-request absolute-other-host", "The target's host replaces Host (RFC 9112 3.2.2).", like="absolute"),
    Entry("raw-request two-authorizations", BACKEND_DECIDES, like="valid", sees=header("backend", ("Authorization", "a"), ("Authorization", "b"))),
    Entry("raw-head host-too other-host", ":authority replaces Host (RFC 9113 8.3.1).", like="valid"),
    Entry("raw-head no-path two-paths space-in-path length-without-body", "It is a stream error (RFC 9113 8.1.1).", like="upper-case"),
    Entry("raw-head connection chunked", "HTTP/2 forbids these headers (RFC 9113 8.2.2).", like="upper-case"),
    Entry("raw-head upper-case line-break space-in-method", ESCALATED, like="upper-case", sees={"connection": "lost"}),
    Entry("client-breaks-length short long", "It is a stream error (RFC 9113 8.1.1).", lacks="client", sees=RESET),

    Entry("raw-response folded space-before-colon", "A proxy repairs these (RFC 9112 5.1, 5.2).", like="valid"),
    Entry("raw-response no-colon no-name bad-name control", "A line that is not a header is left out.", like="valid", lacks="client.header.x-a"),
    Entry("raw-response length-list", "Equal lengths count as one (RFC 9110 8.6).", like="valid"),
    Entry("raw-response length-conflict length-signed length-overflow", "An invalid length gives 502 (RFC 9112 6.3).", like="nul"),
    Entry("raw-response coding-gzip", "nginx removes the header but not the coding, which corrupts the body (RFC 9112 6.1).", like="nul"),
    Entry("raw-response coding-unknown", "Such a body ends with the connection (RFC 9112 6.3).", like="until-closed"),
    Entry("raw-response not-http bad-status", "nginx takes these for HTTP/0.9, which RFC 9112 C.1 gives up.", like="nul"),
    Entry("raw-response unasked-101", "A server may only switch to a protocol that was offered (RFC 9110 7.8).", like="nul"),
]


def hop_header(_: Exchange, seen: View) -> View:
    """Caravel counts its passes, to end loops."""
    return seen | header("backend", ("x-caravel-hop", "1")) if "backend.request" in seen else seen


def server_header(_: Exchange, seen: View) -> View:
    """Caravel does not name itself."""
    return view.without(seen, "client.header.server")


def title_case(exchange: Exchange, seen: View) -> View:
    """Names have no case in HTTP/2. An HTTP/1 backend gets the usual spelling, on which some rely."""
    if not exchange.received.start.startswith("HTTP/2") or not seen.get("backend.request", "").endswith("HTTP/1.1"):
        return seen
    sent = {name.lower() for name, _ in exchange.request.headers} - view.WRITTEN_IN_REQUESTS
    lines = [line.partition(": ") for name in sent for line in seen.get(f"backend.header.{name}", "").split("\n") if line]
    return seen | header("backend", *(("-".join(map(str.capitalize, name.split("-"))), value) for name, _, value in lines))


def dot_segments(_: Exchange, seen: View) -> View:
    """The backend gets the path that was matched, so it cannot resolve it differently. All else keeps its spelling."""
    if "backend.request" not in seen:
        return seen
    method, target, version = seen["backend.request"].split(" ")
    path, mark, query = target.partition("?")
    resolved = ""
    for segment in path.split("/")[1:]:
        if unquote(segment) == "..":
            resolved = resolved.rstrip("/").rpartition("/")[0]
        elif unquote(segment) != ".":
            resolved += f"/{segment}"
    slash = "/" if unquote(path.rpartition("/")[2]) in (".", "..") else ""
    return seen | {"backend.request": f"{method} {resolved}{slash}{mark}{query} {version}"}


def interim_responses(exchange: Exchange, seen: View) -> View:
    """A proxy forwards them, except to HTTP/1.0 (RFC 9110 15.2). nginx would take one for the final response, so it is sent none."""
    if not exchange.response.interim or exchange.request.version == "HTTP/1.0":
        return seen
    return seen | {"client.interim": "\n".join(view.interim(*head) for head in exchange.response.interim)}


def trailers(exchange: Exchange, seen: View) -> View:
    """Caravel forwards those of a response (RFC 9110 6.5), as nginx does for gRPC. Both drop those of a request, but nginx still announces them."""
    is_complete = exchange.received.state == "complete" and "client.body" in seen
    return view.without(seen, "backend.header.trailer") | view.trailers("client", exchange.response.trailers if is_complete else ())


# These apply to every case, before its entries.
RULES: list[Callable[[Exchange, View], View]] = [hop_header, server_header, title_case, dot_segments, interim_responses, trailers]
