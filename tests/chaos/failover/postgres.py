"""A client of PostgreSQL's simple query protocol. A psql for each attempt would cost more CPU than the cluster under test."""

import socket
import struct

from api import REQUEST_TIMEOUT, Failure

PORT = 5432
CONNECT_TIMEOUT = 1
Rows = list[list[str]]


def framed(body: bytes) -> bytes:
    return struct.pack("!I", len(body) + 4) + body


def columns(row: bytes) -> list[str]:
    values, rest = [], row[2:]
    while rest:
        end = 4 + max(struct.unpack_from("!i", rest)[0], 0)
        values.append(rest[4:end].decode())
        rest = rest[end:]
    return values


class Connection:
    def __init__(self, address: str) -> None:
        self.socket = socket.create_connection((address, PORT), CONNECT_TIMEOUT)
        self.socket.settimeout(REQUEST_TIMEOUT)
        # Notices a dead node within seconds, but waits for a slow commit.
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in ((socket.TCP_KEEPIDLE, 1), (socket.TCP_KEEPINTVL, 1), (socket.TCP_USER_TIMEOUT, 5000)):
            self.socket.setsockopt(socket.IPPROTO_TCP, option, value)
        self.reader = self.socket.makefile("rb")
        self.exchange(framed(struct.pack("!HH", 3, 0) + b"user\0postgres\0\0"))

    def close(self) -> None:
        self.reader.close()
        self.socket.close()

    def query(self, sql: str) -> Rows:
        """Returns only once the server has acknowledged the commit."""
        return self.exchange(b"Q" + framed(sql.encode() + b"\0"))

    def exchange(self, message: bytes) -> Rows:
        self.socket.sendall(message)
        rows: Rows = []
        while True:
            kind, length = struct.unpack("!cI", self.read(5))
            body = self.read(length - 4)
            if kind == b"Z":
                return rows
            if kind == b"E":
                raise Failure(body.replace(b"\0", b" ").decode(errors="replace"))
            if kind == b"D":
                rows.append(columns(body))

    def read(self, length: int) -> bytes:
        data = self.reader.read(length)
        if len(data) < length:
            raise Failure("PostgreSQL closed the connection")
        return data
