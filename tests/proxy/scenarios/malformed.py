"""Heads that are malformed or unusual, from either side. Each is sent in one piece."""

from ..cases import scenario
from ..peers.backend import Responder
from ..peers.message import MARK, Fields, Request
from ..play import Play

CHUNKED, CHUNKS, LENGTH = "Transfer-Encoding: chunked", "2\r\nok\r\n0\r\n\r\n", "Content-Length: 2"
# Header lines and a body, which follow the start line of a request or of a response.
MESSAGES = {
    "valid": f"X-A: b c\r\n{LENGTH}\r\n\r\nok",
    "padded-value": f"X-A:  b c  \r\n{LENGTH}\r\n\r\nok",
    "bare-lf": f"X-A:b c\n{LENGTH}\n\nok",
    "folded": f"X-A: b\r\n c\r\n{LENGTH}\r\n\r\nok",
    "space-before-colon": f"X-A : b c\r\n{LENGTH}\r\n\r\nok",
    "no-colon": f"X-A\r\n{LENGTH}\r\n\r\nok",
    "no-name": f": b\r\n{LENGTH}\r\n\r\nok",
    "bad-name": f"X(A): b\r\n{LENGTH}\r\n\r\nok",
    "nul": f"X-A: b\0c\r\n{LENGTH}\r\n\r\nok",
    "bare-cr": f"X-A: b\rc\r\n{LENGTH}\r\n\r\nok",
    "control": f"X-A: b\x01c\r\n{LENGTH}\r\n\r\nok",
    "huge": f"X-A: {'b' * 150_000}\r\n{LENGTH}\r\n\r\nok",
    "length-twice": f"X-A: b c\r\n{LENGTH}\r\n{LENGTH}\r\n\r\nok",
    "length-list": "X-A: b c\r\nContent-Length: 2, 2\r\n\r\nok",
    "length-conflict": f"Content-Length: 1\r\n{LENGTH}\r\n\r\nok",
    "length-signed": "Content-Length: +2\r\n\r\nok",
    "length-overflow": f"Content-Length: {2**64 + 2}\r\n\r\nok",
    "chunks": f"{CHUNKED}\r\n\r\n{CHUNKS}",
    "chunks-upper-case": f"{CHUNKED.upper()}\r\n\r\n00A\r\n0123456789\r\n000\r\n\r\n",
    "chunks-extension": f'{CHUNKED}\r\n\r\n2;a="b"\r\nok\r\n0;c\r\n\r\n',
    "chunks-after-length": f"Content-Length: 1\r\n{CHUNKED}\r\n\r\n{CHUNKS}",
    "chunks-before-length": f"{CHUNKED}\r\nContent-Length: 1\r\n\r\n{CHUNKS}",
    "chunks-twice": f"{CHUNKED}\r\n{CHUNKED}\r\n\r\n{CHUNKS}",
    "coding-gzip": f"Transfer-Encoding: gzip, chunked\r\n\r\n{CHUNKS}",
    "coding-unknown": f"Transfer-Encoding: identity\r\n{LENGTH}\r\n\r\nok",
}
HOST = "Host: {host}\r\n"
REQUEST_STARTS = {
    "leading-line": f"\r\nPOST / HTTP/1.1\r\n{HOST}",
    "two-spaces": f"POST  /  HTTP/1.1\r\n{HOST}",
    "space-in-target": f"POST /a b HTTP/1.1\r\n{HOST}",
    "relative": f"POST admin HTTP/1.1\r\n{HOST}",
    "asterisk": f"OPTIONS * HTTP/1.1\r\n{HOST}",
    "connect": f"CONNECT {{host}}:80 HTTP/1.1\r\n{HOST}",
    "absolute": f"POST http://{{host}}/admin?a HTTP/1.1\r\n{HOST}",
    "absolute-no-path": f"POST http://{{host}}?a HTTP/1.1\r\n{HOST}",
    "absolute-other-host": "POST http://{host}/admin?a HTTP/1.1\r\nHost: other.test\r\n",
    "version-1.2": f"POST / HTTP/1.2\r\n{HOST}",
    "version-3": f"POST / HTTP/3.0\r\n{HOST}",
    "no-host": "POST / HTTP/1.1\r\n",
    "empty-host": "POST / HTTP/1.1\r\nHost:\r\n",
    "two-hosts": f"POST / HTTP/1.1\r\n{HOST}Host: other.test\r\n",
    "host-with-path": "POST / HTTP/1.1\r\nHost: {host}/a\r\n",
    "host-as-port": "POST / HTTP/1.1\r\nHost: {host}:other.test\r\n",
    "host-with-user": "POST / HTTP/1.1\r\nHost: a@{host}\r\n",
    "two-authorizations": f"POST / HTTP/1.1\r\n{HOST}Authorization: a\r\nAuthorization: b\r\n",
    "unknown-expectation": f"POST / HTTP/1.1\r\n{HOST}Expect: more\r\n",
    "1.0-no-host": "POST / HTTP/1.0\r\n",
}
REQUESTS = (
    {name: f"POST / HTTP/1.1\r\n{HOST}{{token}}{rest}" for name, rest in MESSAGES.items()}
    | {name: f"{start}{{token}}{MESSAGES['valid']}" for name, start in REQUEST_STARTS.items()}
    | {"1.0-chunks": f"POST / HTTP/1.0\r\n{HOST}{{token}}{MESSAGES['chunks']}"}
)
STATUS_LINES = {"no-reason": "HTTP/1.1 200", "not-http": "SSH-2.0-OpenSSH", "bad-status": "HTTP/1.1 2x0 OK", "unasked-101": "HTTP/1.1 101 Go"}
CLOSING = f"{MARK}: 1\r\nConnection: close\r\n"
RESPONSES = (
    {name: f"HTTP/1.1 200 OK\r\n{CLOSING}{rest}" for name, rest in MESSAGES.items()}
    | {name: f"{line}\r\n{CLOSING}{MESSAGES['valid']}" for name, line in STATUS_LINES.items()}
    | {"until-closed": f"HTTP/1.1 200 OK\r\n{CLOSING}\r\nok"}
)
METHOD, SCHEME, AUTHORITY, PATH = VALID = (":method", "GET"), (":scheme", "https"), (":authority", "{host}"), (":path", "/")
HTTP2_HEADS: dict[str, Fields] = {
    "valid": VALID,
    "host-only": [METHOD, SCHEME, PATH, ("host", "{host}")],
    "host-too": [*VALID, ("host", "{host}")],
    "other-host": [*VALID, ("host", "other.test")],
    "no-host": [METHOD, SCHEME, PATH],
    "scheme-http": [METHOD, (":scheme", "http"), AUTHORITY, PATH],
    "no-path": [METHOD, SCHEME, AUTHORITY],
    "two-paths": [*VALID, (":path", "/admin")],
    "space-in-path": [METHOD, SCHEME, AUTHORITY, (":path", "/ HTTP/1.1")],
    "space-in-method": [(":method", "GET /admin"), SCHEME, AUTHORITY, PATH],
    "upper-case": [*VALID, ("X-A", "b")],
    "line-break": [*VALID, ("x-a", "b\r\nx-b: c")],
    "connection": [*VALID, ("connection", "upgrade"), ("upgrade", "websocket")],
    "chunked": [*VALID, ("transfer-encoding", "chunked")],
    "length-without-body": [*VALID, ("content-length", "5")],
}


@scenario(REQUESTS, "h1")
def raw_request(play: Play, variant: str) -> None:
    version = "HTTP/1.0" if variant.startswith("1.0") else "HTTP/1.1"
    play.fetch(Request("POST", version=version, streamed="chunks" in variant, raw=REQUESTS[variant]))
    play.probe()


@scenario(HTTP2_HEADS, "h2")
def raw_head(play: Play, variant: str) -> None:
    play.fetch(Request(pseudo=HTTP2_HEADS[variant]))
    play.probe()


@scenario(RESPONSES)
def raw_response(play: Play, variant: str) -> None:
    def handler(backend: Responder) -> None:
        backend.read()
        backend.wire.write(RESPONSES[variant].encode("latin-1"))
        backend.wire.leave()

    play.fetch(Request(), handler=handler)
    play.probe()


@scenario(["GET", "HEAD"])
def surplus_response(play: Play, variant: str) -> None:
    """Bytes after a response must not become the next request's response."""

    def handler(backend: Responder) -> None:
        backend.read()
        backend.send_head()
        backend.send(backend.response.body)
        backend.wire.write(b"HTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\nsurplus")

    play.fetch(Request(variant), handler=handler)
    play.probe()
