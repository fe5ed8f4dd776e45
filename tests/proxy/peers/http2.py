"""An HTTP/2 client (RFC 9113) that writes its own frames, since libraries refuse to send malformed messages."""

import struct
from collections.abc import Callable

import hpack  # type: ignore[import-not-found]

from .client import Stream
from .message import Exchange, Fields, Received, values
from .wire import Closed, Wire

DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = 0, 1, 3, 4, 6, 7, 8, 9
END_STREAM, ACK, END_HEADERS = 1, 1, 4
INITIAL_WINDOW_SIZE, CANCEL = 4, 8
MAX_FRAME, DEFAULT_WINDOW = 16_384, 65_535
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"


class Frames:
    """The framing, which is the same for a client and a server."""

    def __init__(self, wire: Wire) -> None:
        self.wire = wire
        self.encoder, self.decoder = hpack.Encoder(), hpack.Decoder(1 << 20)
        wire.logs_bytes = False

    def greet(self) -> None:
        self.write(SETTINGS, 0, 0, b"")
        self.write(WINDOW_UPDATE, 0, 0, (1 << 30).to_bytes(4))

    @staticmethod
    def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
        return len(payload).to_bytes(3) + struct.pack("!BBI", kind, flags, stream) + payload

    def write(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        self.wire.write(self.frame(kind, flags, stream, payload))

    def read_frame(self) -> tuple[int, int, int, bytes]:
        size, kind, flags, stream = struct.unpack("!3sBBI", self.wire.read(9))
        payload = self.wire.read(int.from_bytes(size))
        if kind in (HEADERS, CONTINUATION) and not flags & END_HEADERS:
            payload += self.read_frame()[3]
        return kind, flags, stream, payload


class Http2Connection(Frames):
    def __init__(self, wire: Wire) -> None:
        super().__init__(wire)
        self.streams: dict[int, Http2Stream] = {}
        self.window = self.initial_window = DEFAULT_WINDOW
        self.is_closed = False
        wire.write(PREFACE)
        self.greet()

    def receive(self) -> None:
        try:
            kind, flags, stream, payload = self.read_frame()
        except Closed:
            self.is_closed = True
            return
        if stream:
            self.streams[stream].receive(kind, flags, payload)
        elif kind == SETTINGS and not flags & ACK:
            self.initial_window = dict(struct.iter_unpack("!HI", payload)).get(INITIAL_WINDOW_SIZE, self.initial_window)
            self.write(SETTINGS, ACK, 0, b"")
        elif kind == PING and not flags & ACK:
            self.write(PING, ACK, 0, payload)
        elif kind == WINDOW_UPDATE:
            self.window += int.from_bytes(payload)
        elif kind == GOAWAY:
            self.wire.log("reads GOAWAY", payload)
            self.is_closed = any(payload[4:8])


class Http2Stream(Stream):
    def __init__(self, connection: Http2Connection, exchange: Exchange, host: str) -> None:
        super().__init__(exchange, host)
        self.connection, self.id = connection, 2 * len(connection.streams) + 1
        connection.streams[self.id] = self
        # The send window, relative to its initial size.
        self.credit = 0
        self.acknowledged = 0
        self.is_reset = False
        request = self.request
        pseudo = [(":method", request.method), (":scheme", "https"), (":authority", request.host), (":path", request.target)]
        self.send_fields([*(request.pseudo or pseudo), *lowercase(self.fields())], is_last=request.body is None)

    def log(self, event: str, data: bytes = b"") -> None:
        self.connection.wire.log(f"on stream {self.id} {event:.900}", data)

    def send_fields(self, fields: Fields, is_last: bool) -> None:
        encoded = [(name.encode("latin-1"), self.expand(value).encode("latin-1")) for name, value in fields]
        self.log(f"sends HEADERS end={is_last} {encoded}")
        block = self.connection.encoder.encode(encoded, huffman=False)
        kind, flags = HEADERS, END_STREAM if is_last else 0
        while block:
            piece, block = block[:MAX_FRAME], block[MAX_FRAME:]
            self.connection.write(kind, flags | (0 if block else END_HEADERS), self.id, piece)
            kind, flags = CONTINUATION, 0

    def window(self) -> int:
        return min(self.connection.window, self.connection.initial_window + self.credit)

    def wait(self, condition: Callable[[], bool]) -> bool:
        """Returns whether the stream is still alive."""
        while not (self.is_reset or self.connection.is_closed):
            if condition():
                return True
            self.connection.receive()
        if self.exchange.received.state == "open":
            self.exchange.received.state = "cut"
        return False

    def send(self, data: bytes, is_last: bool = False) -> None:
        ends = is_last and not self.request.trailers
        self.log(f"sends DATA end={ends}", data)
        if ends and not data:
            self.connection.write(DATA, END_STREAM, self.id, b"")
        rest = memoryview(data)
        while rest and self.wait(lambda: self.window() > 0):
            size = min(len(rest), self.window(), MAX_FRAME)
            self.connection.write(DATA, END_STREAM if ends and size == len(rest) else 0, self.id, bytes(rest[:size]))
            self.connection.window -= size
            self.credit -= size
            rest = rest[size:]
        if is_last and not ends and not self.is_reset:
            self.send_fields(lowercase(self.request.trailers), is_last=True)

    def cancel(self) -> None:
        self.log("sends RST_STREAM")
        self.connection.write(RST_STREAM, 0, self.id, CANCEL.to_bytes(4))

    def receive(self, kind: int, flags: int, payload: bytes) -> None:
        ends = kind in (DATA, HEADERS) and bool(flags & END_STREAM)
        if kind == DATA:
            self.log(f"reads DATA end={ends}", payload)
            self.exchange.received.body += payload
        elif kind == HEADERS:
            fields = self.connection.decoder.decode(payload, raw=True)
            self.log(f"reads HEADERS end={ends} {fields}")
            self.receive_fields([(name.decode("latin-1"), value.decode("latin-1")) for name, value in fields])
        elif kind == WINDOW_UPDATE:
            self.credit += int.from_bytes(payload)
        elif kind == RST_STREAM and not self.is_reset:
            self.log("reads RST_STREAM", payload)
            self.is_reset = True
            if any(payload) and self.exchange.received.state == "complete":
                self.exchange.notes["client.upload"] = "failed"
        if ends:
            self.exchange.received.state = "complete"

    def receive_fields(self, fields: Fields) -> None:
        response = Received(f"HTTP/2 {''.join(values(fields, ':status'))}", fields[1:])
        if self.exchange.received.start:
            self.exchange.received.trailers = fields
        elif response.status.startswith("1"):
            self.exchange.interim.append(response)
        else:
            self.exchange.received = response

    def read_next_head(self) -> None:
        before = len(self.exchange.interim)
        self.wait(lambda: len(self.exchange.interim) > before or bool(self.exchange.received.start))

    def read(self, size: int | None = None) -> None:
        """Only this opens the stream's window, so a stream that is not read is paused."""
        self.read_head()
        received = self.exchange.received
        while received.state == "open" and (size is None or len(received.body) < size):
            if taken := len(received.body) - self.acknowledged:
                self.connection.write(WINDOW_UPDATE, 0, self.id, taken.to_bytes(4))
                self.acknowledged += taken
            self.wait(lambda: received.state != "open" or len(received.body) > self.acknowledged)


def lowercase(fields: Fields) -> Fields:
    return [(name.lower(), value) for name, value in fields]
