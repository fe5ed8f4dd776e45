"""Serves the pages from inside the network namespaces of pods, which themselves only sleep."""

import base64
import gzip
import socket
import ssl
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from urllib.parse import parse_qs, quote_plus

from ..network.namespaces import Namespace
from ..planes import run
from .case import HTTP, HTTPS, OTHER, Case, Page
from .pages import stamped
from .written import ISSUED, SECRETS


def certificates(directory: Path) -> ssl.SSLContext:
    """Creates ca.crt and the files of a server and a client, and returns the server's settings."""
    for name in ("ca", "server", "client"):
        signed: list[str | Path] = ["-CA", directory / "ca.crt", "-CAkey", directory / "ca.key", "-addext", "basicConstraints=CA:FALSE", "-addext", "subjectAltName=DNS:pod.test"]
        run("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", f"/CN={name}",
            "-keyout", directory / f"{name}.key", "-out", directory / f"{name}.crt", *([] if name == "ca" else signed))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "server.crt", directory / "server.key")
    context.load_verify_locations(directory / "ca.crt")
    context.verify_mode = ssl.CERT_OPTIONAL
    return context


class Handler(BaseHTTPRequestHandler):
    """The path is /CASE, followed by one /next for each redirect so far."""

    protocol_version = "HTTP/1.1"

    def __init__(self, connection: socket.socket, cases: dict[str, Case], requested: dict[str, float]) -> None:
        self.cases, self.requested = cases, requested
        self.request = connection
        self.setup()
        self.handle_one_request()
        self.finish()

    def log_message(self, format: str, *args: object) -> None:
        pass

    def do_POST(self) -> None:
        form = parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
        login = base64.b64encode(f"{quote_plus(SECRETS['client'])}:{quote_plus(SECRETS['secret'])}".encode()).decode()
        is_valid = self.headers["Authorization"] == f"Basic {login}" and form == {"grant_type": ["client_credentials"], "scope": ["a b"], "audience": ["x"]}
        self.respond(200 if is_valid else 401, Page(b'{"access_token": "%s", "expires_in": 60}' % ISSUED.encode(), "application/json"))

    def do_GET(self) -> None:
        name = self.path.partition("?")[0].split("/")[1]
        page, step = self.cases[name].page, self.path.count("/next")
        ip, port = self.request.getsockname()
        if "caravel" in self.headers["User-Agent"]:
            self.requested.setdefault(name, time.monotonic())
        if self.headers.get("Authorization", "") != page.authorization or (page.needs_certificate and not self.request.getpeercert()):
            self.respond(401, Page(b""))
        elif step < len(page.redirects):
            self.respond([301, 302, 303, 307, 308][step % 5], Page(b""), location=page.redirects[step].format(ip=ip, path=f"{self.path}/next"))
        else:
            time.sleep(page.delay)
            self.respond(200, page, f'request{{port="{port}",uri="{self.path}"}} 1\n'.encode() if page.echoes else b"")

    def respond(self, status: int, page: Page, more: bytes = b"", location: str = "") -> None:
        body = stamped(page.body) + more
        body = gzip.compress(body) if page.gzip else body
        headers = {"Connection": "close", "Content-Type": page.content_type, "Content-Encoding": "gzip" * page.gzip, "Location": location}
        if page.framing == "length":
            headers["Content-Length"] = str(len(body))
        elif page.framing == "chunked":
            headers["Transfer-Encoding"] = "chunked"
            body = b"".join(b"%x\r\n%s\r\n" % (len(body[at : at + 97]), body[at : at + 97]) for at in [*range(0, len(body), 97), len(body)])
        self.send_response(status)
        for name, value in headers.items():
            if value:
                self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


def serve(pod: Namespace, tls: ssl.SSLContext, cases: dict[str, Case], requested: dict[str, float]) -> None:
    """Serves until the program exits. `requested` gets the time of Caravel's first request for each case."""

    def handle(connection: socket.socket, port: int) -> None:
        # A client may refuse the certificate, or give up on a slow page.
        with suppress(OSError), tls.wrap_socket(connection, server_side=True) if port == HTTPS else connection as stream:
            Handler(stream, cases, requested)

    def accept(listener: socket.socket, port: int) -> None:
        while True:
            threading.Thread(target=handle, args=(listener.accept()[0], port), daemon=True).start()

    for port in (HTTP, OTHER, HTTPS):
        with pod.entered():
            listener = socket.create_server(("", port))
        threading.Thread(target=accept, args=(listener, port), daemon=True).start()
