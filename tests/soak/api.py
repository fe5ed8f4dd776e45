"""A small Kubernetes client. kubectl would cost more CPU than the cluster under test."""

import base64
import http.client
import json
import os
import socket
import ssl
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeVar

Object = dict[str, Any]
T = TypeVar("T")
# Seconds. Generous: a busy machine must not fail the test.
REQUEST_TIMEOUT = 30
WAIT_TIMEOUT = 120
# Ends every wait.
INTERRUPTED = threading.Event()


class Failure(Exception):
    """The cluster did not do what was asked."""


ERRORS = (Failure, OSError, http.client.HTTPException)


def until(what: str, check: Callable[[], T], timeout: float = WAIT_TIMEOUT) -> T:
    """Polls until `check` returns a true value. Errors are retried, since any host may be restarting."""
    deadline, pause = time.monotonic() + timeout, 0.25
    while True:
        cause = ""
        try:
            if result := check():
                return result
        except ERRORS as error:
            cause = f": {error!r}"
        if time.monotonic() > deadline:
            raise Failure(f"timed out waiting for {what}{cause}")
        if INTERRUPTED.wait(pause):
            raise Failure("interrupted")
        pause = min(pause * 1.5, 2)


@dataclass(frozen=True)
class Server:
    address: str
    tls: ssl.SSLContext
    token: str = ""

    @property
    def headers(self) -> dict[str, str]:
        return {"Authorization": f"Bearer {self.token}"} if self.token else {}

    def head(self, method: str, path: str, headers: dict[str, str]) -> bytes:
        """The start of an HTTP/1.1 request, for a caller that writes to the socket itself."""
        lines = "".join(f"{name}: {value}\r\n" for name, value in ({"Host": self.address} | self.headers | headers).items())
        return f"{method} {path} HTTP/1.1\r\n{lines}\r\n".encode()

    def connect(self) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection(self.address, timeout=REQUEST_TIMEOUT, context=self.tls)


class Client:
    """One connection, for one thread."""

    def __init__(self, server: Server) -> None:
        self.server, self.connection = server, server.connect()

    def close(self) -> None:
        self.connection.close()

    def request(self, method: str, path: str, body: Object | bytes | None = None, media: str = "") -> tuple[int, str]:
        media = media or ("application/merge-patch+json" if method == "PATCH" else "application/json")
        data = json.dumps(body).encode() if isinstance(body, dict) else body
        try:
            self.connection.request(method, path, data, {"Content-Type": media} | self.server.headers)
            response = self.connection.getresponse()
            return response.status, response.read().decode()
        except ERRORS:
            self.close()
            raise

    def text(self, path: str) -> str:
        status, text = self.request("GET", path)
        if status != 200:
            raise Failure(f"GET {path}: {status} {text[:300]}")
        return text

    def get(self, path: str) -> Object:
        return json.loads(self.text(path))

    def is_gone(self, path: str) -> bool:
        return self.request("GET", path)[0] == 404

    def write(self, method: str, path: str, body: Object | None = None) -> None:
        """Retries. An earlier attempt may have been applied, so "already exists" and "already deleted" count as success."""

        def attempt() -> bool:
            status, text = self.request(method, path, body)
            if status >= 300 and (method, status) not in {("POST", 409), ("DELETE", 404)}:
                raise Failure(f"{status} {text[:300]}")
            return True

        until(f"{method} {path}", attempt)


class WebSocket:
    """An exec, attach or port-forward session. The first byte of a message is its channel."""

    def __init__(self, server: Server, path: str) -> None:
        connection = server.connect()
        connection.connect()
        self.socket: socket.socket = connection.sock
        self.reader = self.socket.makefile("rb")
        key = base64.b64encode(os.urandom(16)).decode()
        version = {"Sec-WebSocket-Version": "13", "Sec-WebSocket-Key": key, "Sec-WebSocket-Protocol": "v4.channel.k8s.io"}
        self.socket.sendall(server.head("GET", path, {"Connection": "Upgrade", "Upgrade": "websocket"} | version))
        status = self.reader.readline()
        http.client.parse_headers(self.reader)
        if b" 101 " not in status:
            self.close()
            raise Failure(f"GET {path}: {status!r}")

    def close(self) -> None:
        """Drops the connection without a close frame, as a killed client does."""
        self.reader.close()
        self.socket.close()

    def send(self, data: bytes) -> None:
        """Writes at most 124 bytes to channel 0, with a mask of zeros."""
        self.socket.sendall(bytes([0x82, 0x80 | len(data) + 1, 0, 0, 0, 0, 0]) + data)

    def expect(self, text: bytes) -> None:
        """Reads until `text` has arrived, on any channel."""
        seen, deadline = b"", time.monotonic() + REQUEST_TIMEOUT
        while text not in seen:
            header = self.reader.read(2)
            if len(header) < 2 or header[0] & 15 == 8 or time.monotonic() > deadline:
                raise Failure(f"expected {text!r}, got {seen[-200:]!r}")
            length = header[1]
            if length >= 126:
                length = int.from_bytes(self.reader.read(2 if length == 126 else 8), "big")
            seen = seen[-200:] + self.reader.read(length)[1:]
