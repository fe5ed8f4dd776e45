"""Encodes a request as a Go client does, with the zero value of every field that is not a pointer.

The field numbers come from Caravel's table. A wrong one shows, because kube-apiserver then stores something else than Caravel.
"""

import base64
import struct
from datetime import datetime
from functools import cache
from pathlib import Path
from typing import Any

from ..cluster import Json
from .document import compact

MEDIA = "application/vnd.kubernetes.protobuf"
TABLE = Path(__file__).parents[3] / "proto/wire/protobuf/src/messages.tsv"  # descriptor.rs, beside it, explains the letters.
ZEROS: Json = {"s": "", "b": False, "i": 0, "d": 0, "m": {}, "Q": "0", "O": 0}
SCHEMA = "apiextensions.v1.JSONSchemaProps"


@cache
def table() -> dict[str, str]:
    return {name: rest for name, _, rest in (line.partition("\t") for line in TABLE.read_text().splitlines())}


def varint(value: int) -> bytes:
    value &= 2**64 - 1
    return bytes([value]) if value < 128 else bytes([value & 127 | 128]) + varint(value >> 7)


def field(number: int, value: int | str | bytes) -> bytes:
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    data = value.encode() if isinstance(value, str) else value
    return varint(number << 3 | 2) + varint(len(data)) + data


def payload(letter: str, name: str, value: Any) -> int | str | bytes:
    match letter:
        case "m":
            return message(name, value)
        case "y":
            return base64.b64decode(value)
        case "Q":
            return field(1, str(value))
        case "O":
            return field(1, 1) + field(2, 0) + field(3, value) if isinstance(value, str) else field(1, 0) + field(2, value) + field(3, "")
        case "T" | "U":
            time = datetime.fromisoformat(value)
            return field(1, int(time.timestamp())) + field(2, time.microsecond * 1000)
        case "R":
            return field(1, compact(value))
        case "V":
            return b"".join(field(1, item) for item in value)
        case "A":
            return field(1, message(SCHEMA, value))
        case "B":
            return field(1, value) if isinstance(value, bool) else field(1, True) + field(2, message(SCHEMA, value))
    if not isinstance(value, str if letter == "s" else int):
        raise ValueError(f"{value!r} cannot be encoded as type {letter}")
    return value


def message(name: str, value: Json) -> bytes:
    encoded = b""
    for row in filter(None, table()[name].split(";")):
        digits, key, code, *unset = row.split()
        number, form, letter, inner = int(digits), code[0], code[1], code[2:]
        inner = name.rpartition(".")[0] + inner if inner.startswith(".") else inner
        member = value if form == "^" else value.get(key)
        if member is None and (form == "?" or (form == "=" and unset == ["zero"])):
            member = ZEROS.get(letter)
        if member is None:
            continue
        if form == "<":
            encoded += b"".join(field(number, field(1, entry) + field(2, payload(letter, inner, member[entry]))) for entry in sorted(member))
        elif letter == "d":
            encoded += varint(number << 3 | 1) + struct.pack("<d", member)
        else:
            encoded += b"".join(field(number, payload(letter, inner, item)) for item in (member if form == "*" else [member]))
    return encoded


def encode(body: Json) -> bytes | None:
    """Returns None for a body that a Go type cannot hold, such as one with a null in a list."""
    package = "meta.v1" if body["kind"] == "DeleteOptions" else table()["@" + body["apiVersion"]]
    try:
        raw = message(f"{package}.{body['kind']}", body)
    except (ValueError, TypeError, AttributeError):
        return None
    return b"k8s\0" + field(1, field(1, body["apiVersion"]) + field(2, body["kind"])) + field(2, raw)
