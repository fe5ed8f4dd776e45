"""A small CRI client: `cri_client.py COMMAND ARGUMENT...` calls the function of that name.

Messages are read and written by the field numbers of runtime.v1, without the node's definitions.
"""

import socket
import sys
import time
from collections.abc import Callable, Iterator
from typing import BinaryIO
from urllib.parse import urlsplit

import grpc  # type: ignore[import-untyped]

SOCKET = "/run/caravel/cri/cri.sock"
CHANNEL = grpc.insecure_channel(f"unix://{SOCKET}")
STATES = ["created", "running", "exited", "unknown"]
Field = tuple[int, int | str | bytes]


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def message(*fields: Field) -> bytes:
    out = b""
    for number, value in fields:
        if isinstance(value, int):
            out += varint(number << 3) + varint(value)
        else:
            data = value.encode() if isinstance(value, str) else value
            out += varint(number << 3 | 2) + varint(len(data)) + data
    return out


class Message:
    def __init__(self, data: bytes) -> None:
        self.rest = data
        self.numbers: dict[int, int] = {}
        self.strings: dict[int, list[bytes]] = {}
        while self.rest:
            key, value = self.varint(), self.varint()
            if key & 7 == 2:
                self.strings.setdefault(key >> 3, []).append(self.rest[:value])
                self.rest = self.rest[value:]
            else:
                self.numbers[key >> 3] = value

    def varint(self) -> int:
        first, self.rest = self.rest[0], self.rest[1:]
        return first if first < 128 else first & 127 | self.varint() << 7

    def number(self, field: int) -> int:
        return self.numbers.get(field, 0)

    def text(self, field: int) -> str:
        return b" ".join(self.strings.get(field, [])).decode()

    def each(self, field: int) -> list["Message"]:
        return [Message(data) for data in self.strings.get(field, [])]

    def __getitem__(self, field: int) -> "Message":
        return Message(b"".join(self.strings.get(field, [])))


def call(method: str, *fields: Field) -> Message:
    service = "ImageService" if "Image" in method else "RuntimeService"
    return Message(CHANNEL.unary_unary(f"/runtime.v1.{service}/{method}")(message(*fields), timeout=90))


def label(field: int, key: str, value: str) -> Field:
    return field, message((1, key), (2, value))


def status() -> None:
    conditions = call("Status")[1].each(1)
    print(call("Version").text(2), *(condition.text(1) for condition in conditions if condition.number(2)))


def pods(uid: str) -> None:
    for pod in call("ListPodSandbox", (1, message(label(3, "io.kubernetes.pod.uid", uid)))).each(1):
        found = call("PodSandboxStatus", (1, pod.text(1)))[1]
        print(found.text(1), found[2].text(1), ["ready", "notready"][found.number(3)], found[5].text(1))


def containers(sandbox: str) -> None:
    for found in call("ListContainers", (1, message((3, sandbox)))).each(1):
        print(found.text(1), found[3].text(1), found[3].number(2), STATES[found.number(6)])


def inspect(container: str) -> None:
    response = call("ContainerStatus", (1, container), (2, 1))
    found = response[1]
    print(STATES[found.number(3)], found.number(7), found[8].text(1), found.text(15))
    print(response[2].text(2))


def stats(sandbox: str) -> None:
    pod = call("PodSandboxStats", (1, sandbox))[1][2]
    for found in call("ListContainerStats", (1, message((2, sandbox)))).each(1):
        counters = [pod[1][2], pod[2][2], found[2][2], found[3][2]]
        print(found[1][2].text(1), pod[3][2].text(1), all(counter.number(1) for counter in counters))


def run(container: str, seconds: str, *command: str) -> None:
    response = call("ExecSync", (1, container), *((2, word) for word in command), (3, int(seconds)))
    print(response.text(1).strip(), response.text(2).strip(), response.number(3), sep="|")


def exec_url(container: str, *command: str) -> None:
    print(call("Exec", (1, container), *((2, word) for word in command), (5, 1)).text(1))


def websocket(url: str) -> tuple[socket.socket, BinaryIO]:
    parts = urlsplit(url)
    connection = socket.create_connection((parts.hostname, parts.port or 0), timeout=90)
    connection.sendall(
        f"GET {parts.path} HTTP/1.1\r\nHost: {parts.netloc}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
        "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
        "Sec-WebSocket-Protocol: v4.channel.k8s.io\r\n\r\n".encode()
    )
    reader = connection.makefile("rb")
    if b" 101 " not in (line := reader.readline()):
        sys.exit(line.decode())
    while reader.readline().strip():
        pass
    return connection, reader


def frames(reader: BinaryIO) -> Iterator[bytes]:
    """Each starts with the number of its channel. Ends at a close frame."""
    while (head := reader.read(2)) and head[0] & 15 != 8:
        yield reader.read(int.from_bytes(reader.read(2)) if head[1] == 126 else head[1])


def stream(url: str) -> None:
    _connection, reader = websocket(url)
    print(b"".join(frame[1:] for frame in frames(reader) if frame[:1] == b"\1").decode(), end="")


def forward(sandbox: str, port: str) -> None:
    _connection, reader = websocket(call("PortForward", (1, sandbox), (2, int(port))).text(1))
    data = (frame[1:] for frame in frames(reader) if frame[:1] == b"\0")
    next(data)  # the port's number
    print(next(data).decode(), end="")


def events(sandbox: str) -> None:
    responses = CHANNEL.unary_stream("/runtime.v1.RuntimeService/GetContainerEvents")(b"", timeout=600)
    responses.initial_metadata()
    print("watching", flush=True)
    own = {sandbox}
    for event in map(Message, responses):
        if event[4].text(1) == sandbox:
            own.add(event.text(1))
        if event.text(1) in own:
            print(event.text(1), ["created", "started", "stopped", "deleted"][event.number(2)], flush=True)


def never_read(container: str) -> None:
    """Watches events, asks for large responses and attaches, all without reading a byte."""

    def frame(kind: int, flags: int, number: int, payload: bytes) -> bytes:
        return len(payload).to_bytes(3) + bytes([kind, flags]) + number.to_bytes(4) + payload

    large = message((1, container), (2, "head"), (2, "-c4000000"), (2, "/dev/zero"))
    out = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4, 0, 0, b"")
    for index, (method, body) in enumerate([("GetContainerEvents", b"")] + 6 * [("ExecSync", large)]):
        headers = {":method": "POST", ":scheme": "http", ":path": f"/runtime.v1.RuntimeService/{method}", "content-type": "application/grpc"}
        block = "".join(f"\0{chr(len(name))}{name}{chr(len(value))}{value}" for name, value in headers.items())
        out += frame(1, 4, 2 * index + 1, block.encode()) + frame(0, 1, 2 * index + 1, len(body).to_bytes(5) + body)
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(SOCKET)
    connection.sendall(out)
    _attached = websocket(call("Attach", (1, container), (4, 1)).text(1))
    print("stalled", flush=True)
    time.sleep(600)


def stop(container: str, seconds: str) -> None:
    call("StopContainer", (1, container), (2, int(seconds)))


def by_id(method: str, identifier: str) -> None:
    call(method, (1, identifier))


def images(name: str) -> None:
    for image in call("ListImages", (1, message((1, message((1, name)))))).each(1):
        print(image.text(2))


def pull(name: str, username: str = "", password: str = "") -> None:
    print(call("PullImage", (1, message((1, name))), (2, message((1, username), (2, password)))).text(1))


def remove_image(name: str) -> None:
    call("RemoveImage", (1, message((1, name))))


if __name__ == "__main__":
    function: Callable[..., None] = globals()[sys.argv[1]]
    try:
        function(*sys.argv[2:])
    except grpc.RpcError as error:
        sys.exit(f"{error.code().name}: {error.details()}")
