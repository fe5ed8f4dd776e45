"""A case is one metrics endpoint with the monitor that selects it. A scenario's cases share a namespace."""

from dataclasses import dataclass, field

from ..cluster import Json

TEXT = "text/plain; version=0.0.4"
OPEN_METRICS = "application/openmetrics-text; version=1.0.0; charset=utf-8"
PROTOBUF = "application/vnd.google.protobuf; proto=io.prometheus.client.MetricFamily; encoding=delimited"
ANNOTATION, POD_MONITOR, SERVICE_MONITOR = "annotation", "PodMonitor", "ServiceMonitor"
HTTP, OTHER, HTTPS = 8080, 8081, 8443

# Each series with its value, as in `name{label="value"} 1.5`.
Series = frozenset[str]


@dataclass
class Page:
    body: bytes = b"x 1\n"
    content_type: str = TEXT
    gzip: bool = False
    framing: str = "length"  # Or `chunked`, or `close`.
    delay: float = 0
    redirects: list[str] = field(default_factory=list)  # Locations, in which {ip} is the pod's address and {path} the next path.
    authorization: str = ""  # The header that the page requires.
    needs_certificate: bool = False
    echoes: bool = False  # Whether a series shows the request's port, path and query.


@dataclass
class Case:
    about: str
    page: Page
    kind: str = POD_MONITOR
    endpoint: Json = field(default_factory=dict)
    spec: Json = field(default_factory=dict)
    has_series: bool | None = None  # What Prometheus must find, so that a broken fixture does not pass as an agreement.
    differs: list[str] | None = None  # For a difference that the manual lists under the name `about`: Caravel's series.
    name: str = ""  # Its monitor, the first segment of its path, and its label `case`.


def line(name: str, labels: dict[str, str], value: float) -> str:
    pairs = ",".join(f"{label}={text!r}" for label, text in sorted(labels.items()))
    return f"{name}{{{pairs}}} {value + 0.0:.3f}"
