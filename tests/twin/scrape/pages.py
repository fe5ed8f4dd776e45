"""Random pages in the three formats, with the oddities that real exporters have."""

import math
import struct
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from random import Random

from .case import ANNOTATION, OPEN_METRICS, POD_MONITOR, PROTOBUF, TEXT, Case, Page

NAMES = ["hits_total", "load", "job:rate", "_x9", "wait_seconds", "size"]
LABELS = ["code", "Path", "_a", "le2", "exported_pod", "pod", "namespace"]
VALUES = ["200", "500", "a b", "", 'q"q', "back\\slash", "line\nfeed", "é😀", "{x=1},#", " ", "Straße", "/users/{id}", "7"]
NUMBERS = ["0", "1", "-3", "+7", "2.5", ".5", "5.", "1e3", "1.5E-1", "-0", "007", "NaN", "nan", "+Inf", "-Inf", "inf", "Infinity"]
COMMENTS = [b"", b" \t", b"#", b"#no space", b"# HELPful", b"# caf\xe9", b'# "unbalanced', b"# HELP load a \\n help", b"# EOF"]
BROKEN = [b"load", b"load{a=b} 1", b'load{a="b} 1', b"load 1 2 3", b"load 0x10", b"load 1_0", b"9x 1", b'load{a="\xff"} 1', b"load 1\r", b"load 1e999"]


@dataclass
class Metric:
    labels: dict[str, str]
    value: str
    buckets: list[tuple[float, int]] = field(default_factory=list)  # Or a summary's quantiles.


@dataclass
class Family:
    name: str
    kind: str
    metrics: list[Metric]


def families(rng: Random, labels: list[str]) -> list[Family]:
    def metric(kind: str) -> Metric:
        chosen = {label: rng.choice(VALUES) for label in rng.sample(labels, rng.randint(0, 3))}
        # Prometheus 2.42 takes an empty `exported_*` as a name in use. Release 3 does not, and neither does Caravel.
        chosen = {label: value for label, value in chosen.items() if value or not label.startswith("exported_")}
        if kind not in ("histogram", "summary"):
            return Metric(chosen, rng.choice(NUMBERS))
        pool = [0.5, 0.99, 1.0] if kind == "summary" else [-1.0, 0.000025, 0.25, 1.0, 10.0, 1048576.0]
        bounds = sorted(rng.sample(pool, rng.randint(1, 3)))
        return Metric(chosen, "50", list(zip(bounds, sorted(rng.randint(0, 50) for _ in bounds), strict=True)))

    kinds = ["counter", "gauge", "untyped", "histogram", "summary"]
    chosen = [(name, rng.choice(kinds)) for name in rng.sample(NAMES, rng.randint(1, 4))]
    return [Family(name, kind, [metric(kind) for _ in range(rng.randint(1, 4))]) for name, kind in chosen]


def samples(family: Family) -> Iterator[tuple[str, dict[str, str], str]]:
    for metric in family.metrics:
        if family.kind == "histogram":
            for bound, count in [*((f"{bound:g}", count) for bound, count in metric.buckets), ("+Inf", 50)]:
                yield f"{family.name}_bucket", metric.labels | {"le": bound}, str(count)
        for bound_of_summary, count in metric.buckets if family.kind == "summary" else []:
            yield family.name, metric.labels | {"quantile": str(bound_of_summary)}, str(count)
        for suffix in ("_count", "_sum") if metric.buckets else ("",):
            yield family.name + suffix, metric.labels, metric.value


def text(rng: Random, page: list[Family], is_open_metrics: bool) -> bytes:
    def blank(least: str = "") -> str:
        return least if is_open_metrics or rng.random() < 0.8 else rng.choice([" ", "\t", " \t "])

    def quoted(value: str) -> str:
        value = value.replace("\\", rng.choice(["\\\\", "\\"])).replace('"', '\\"')
        return '"' + value.replace("\n", "\\n" if is_open_metrics else rng.choice(["\\n", "\n"])) + '"'

    lines = []
    for family in page:
        kind = "unknown" if is_open_metrics and family.kind == "untyped" else family.kind
        lines.append(f"# TYPE {family.name} {kind}".encode())
        rows = list(samples(family))
        rows += [(name, labels, "99") for name, labels, _ in rng.sample(rows, rng.choice([0, 0, 1]))]
        # The pods' server replaces the mark with the time.
        stamp = " @SECONDS@" if is_open_metrics else " @MILLISECONDS@"
        stamp = stamp if rng.random() < 0.2 else ""
        for name, labels, value in rows:
            pairs = [f"{blank()}{label}{blank()}={blank()}{quoted(labels[label])}{blank()}" for label in rng.sample(list(labels), len(labels))]
            comma = "," if is_open_metrics else rng.choice([",", ",", ",", " "])
            last = "," if pairs and not is_open_metrics and rng.random() < 0.2 else ""
            braces = f"{blank()}{{{comma.join(pairs)}{last}}}" if pairs or rng.random() < 0.2 else ""
            exemplar = ' # {trace="a # b"} 1' if is_open_metrics and name.endswith(("_total", "_bucket")) and rng.random() < 0.3 else ""
            lines.append(f"{name}{braces}{blank(' ')}{value}{stamp}{exemplar}{blank()}".encode())
            if not is_open_metrics and rng.random() < 0.1:
                lines.append(rng.choice(COMMENTS))
    if rng.random() < 0.1:
        lines.insert(rng.randrange(len(lines)), rng.choice(BROKEN))
    return b"\n".join([*lines, b"# EOF"] if is_open_metrics else lines) + b"\n"


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def encode(*fields: tuple[int, int | float | str | bytes]) -> bytes:
    out = b""
    for number, value in fields:
        if isinstance(value, int):
            out += varint(number << 3) + varint(value)
        elif isinstance(value, float):
            out += varint(number << 3 | 1) + struct.pack("<d", value)
        else:
            data = value.encode() if isinstance(value, str) else value
            out += varint(number << 3 | 2) + varint(len(data)) + data
    return out


def protobuf(rng: Random, page: list[Family]) -> bytes:
    def message(kind: str, metric: Metric) -> bytes:
        labels = [(1, encode((1, label), (2, value))) for label, value in metric.labels.items()]
        if kind == "histogram":
            buckets = metric.buckets + [(math.inf, 50)] * rng.randint(0, 1)
            return encode(*labels, (7, encode((1, 50), (2, 12.5), *((3, encode((1, count), (2, bound))) for bound, count in buckets))))
        if kind == "summary":
            return encode(*labels, (4, encode((1, 50), (2, 12.5), *((3, encode((1, bound), (2, float(count)))) for bound, count in metric.buckets))))
        return encode(*labels, ({"gauge": 2, "counter": 3, "untyped": 5}[kind], encode((1, float(metric.value)))))

    kinds = ["counter", "gauge", "summary", "untyped", "histogram"]
    messages = [encode((1, it.name), (3, kinds.index(it.kind)), *((4, message(it.kind, metric)) for metric in it.metrics)) for it in page]
    return b"".join(varint(len(one)) + one for one in messages)


def stamped(body: bytes) -> bytes:
    now = time.time() - 1
    return body.replace(b"@MILLISECONDS@", b"%d" % (now * 1000)).replace(b"@SECONDS@", b"%.3f" % now)


def scenario(rng: Random) -> Iterator[Case]:
    for kind in [ANNOTATION] + [POD_MONITOR] * 15:
        content_type = rng.choice([TEXT, TEXT, "", "text/html", OPEN_METRICS, OPEN_METRICS.upper(), PROTOBUF, PROTOBUF])
        drawn = families(rng, LABELS if kind == ANNOTATION else [*LABELS, "job", "exported_job", "instance"])
        body = protobuf(rng, drawn) if content_type == PROTOBUF else text(rng, drawn, content_type.lower() == OPEN_METRICS)
        framing = rng.choice(["length", "chunked", "close"])
        if framing != "close" and content_type != PROTOBUF and rng.random() < 0.2:
            body = body.removesuffix(b"\n")
        yield Case("a random page", Page(body, content_type, gzip=rng.random() < 0.3, framing=framing), kind)
