"""A DNS client for any record type (RFC 1035)."""

import socket
import struct
from dataclasses import dataclass

TYPES = {
    "A": 1, "NS": 2, "CNAME": 5, "SOA": 6, "PTR": 12, "HINFO": 13, "MX": 15, "TXT": 16, "AAAA": 28, "SRV": 33, "NAPTR": 35, "DNAME": 39,
    "DS": 43, "RRSIG": 46, "DNSKEY": 48, "TLSA": 52, "SVCB": 64, "HTTPS": 65, "ANY": 255, "CAA": 257, "TYPE65280": 65280,
}  # fmt: skip
NAMES = {number: name for name, number in TYPES.items()}
CODES = ["NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED"]
OPT, RECURSION_DESIRED, TRUNCATED = 41, 0x100, 0x200


@dataclass(frozen=True)
class Record:
    name: str
    type: str
    ttl: int
    data: str
    weight: int = 0  # Of an SRV record.


@dataclass(frozen=True)
class Response:
    code: str
    answers: list[Record]
    authorities: list[Record]
    additionals: list[Record]


def read_name(message: bytes, at: int) -> tuple[str, int]:
    """Returns the name in lower case, and the offset after it."""
    length = message[at]
    if length == 0:
        return "", at + 1
    if length >= 0xC0:
        return read_name(message, (length & 0x3F) << 8 | message[at + 1])[0], at + 2
    rest, end = read_name(message, at + 1 + length)
    return f"{message[at + 1 : at + 1 + length].decode().lower()}.{rest}".rstrip("."), end


def read_record(message: bytes, at: int) -> tuple[Record, int]:
    name, at = read_name(message, at)
    number, _class, ttl, length = struct.unpack_from("!HHIH", message, at)
    kind, at, weight = NAMES.get(number, str(number)), at + 10, 0
    if kind in ("A", "AAAA"):
        data = socket.inet_ntop(socket.AF_INET if kind == "A" else socket.AF_INET6, message[at : at + length])
    elif kind in ("NS", "CNAME", "PTR", "SOA"):
        data = read_name(message, at)[0]
    elif kind == "SRV":
        priority, weight, port = struct.unpack_from("!HHH", message, at)
        data = f"{priority} {port} {read_name(message, at + 6)[0]}"
    else:
        data = message[at : at + length].hex()
    return Record(name, kind, ttl, data, weight), at + length


def parse(message: bytes) -> Response:
    flags, _questions, *counts = struct.unpack_from("!5H", message, 2)
    at = read_name(message, 12)[1] + 4
    sections: list[list[Record]] = [[], [], []]
    for section, count in zip(sections, counts, strict=True):
        for _ in range(count):
            record, at = read_record(message, at)
            if record.type != str(OPT):
                section.append(record)
    return Response(CODES[flags & 0xF], *sections)


def query(server: tuple[str, int], name: str, kind: str, transport: str) -> Response:
    """The transport is `udp`, `edns` or `tcp`. A truncated response is requested again by TCP."""
    labels = b"".join(bytes([len(label)]) + label.encode() for label in [*name.split("."), ""])
    options = struct.pack("!BHHIH", 0, OPT, 1232, 0, 0) if transport == "edns" else b""
    request = struct.pack("!6H", 1, RECURSION_DESIRED, 1, 0, 0, bool(options)) + labels + struct.pack("!HH", TYPES[kind], 1) + options
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM if transport == "tcp" else socket.SOCK_DGRAM) as connection:
        connection.settimeout(20)
        connection.connect(server)
        if transport == "tcp":
            connection.sendall(struct.pack("!H", len(request)) + request)
            with connection.makefile("rb") as stream:
                return parse(stream.read(int.from_bytes(stream.read(2))))
        connection.send(request)
        message = connection.recv(65535)
    return query(server, name, kind, "tcp") if int.from_bytes(message[2:4]) & TRUNCATED else parse(message)
