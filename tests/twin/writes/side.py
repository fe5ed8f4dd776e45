"""The object of a sequence on one server: sends writes to it, observes the result, and removes it afterwards."""

import time
from dataclasses import dataclass, field, replace
from typing import Any
from urllib.parse import urlencode

from ..cluster import Cluster, Json
from . import protobuf
from .aliases import Aliases
from .document import Edit, at, compact, edited, merged
from .kinds import Kind
from .write import CURRENT, PATCHES, STALE, Write

METHODS = {"create": "POST", "replace": "PUT", "update": "PUT", "delete": "DELETE"}
TYPES = {"scale": ("autoscaling/v1", "Scale"), "binding": ("v1", "Binding"), "eviction": ("policy/v1", "Eviction")}
CLASS_PROTECTION = "kubernetes.io/vac-protection"
PATIENCE = 5  # Seconds.


@dataclass(frozen=True)
class Outcome:
    code: int
    answer: Json
    stored: Json | None
    is_new_version: bool
    warnings: list[str]
    rehearsal: "Outcome | None" = None  # For a write over gRPC, this is its dry run over HTTP.

    @property
    def is_tolerated(self) -> bool:
        return any("Kubernetes refuses" in warning for warning in self.warnings)


@dataclass
class Side:
    cluster: Cluster
    kind: Kind
    aliases: Aliases = field(default_factory=Aliases)
    stored: Json | None = None
    stale_version: str = "1"

    @property
    def version(self) -> str:
        return str(at(self.stored, ("metadata", "resourceVersion")) or "")

    def play(self, write: Write) -> Outcome:
        before = self.version
        rehearsal = self.rehearse(write)
        code, answer = self.send(write)
        warnings = self.cluster.local.warnings
        self.read()
        self.unprotect()
        if before and self.version != before:
            self.stale_version = before
        stored = self.aliases.hide(self.stored)
        # The values that a dry run allocates must not use up numbers.
        return Outcome(code, Aliases(dict(self.aliases.names)).hide(answer), stored, self.version != before, warnings, rehearsal)

    def rehearse(self, write: Write) -> Outcome | None:
        if not (cluster := self.cluster.over_http):
            return None
        code, answer = replace(self, cluster=cluster).send(replace(write, is_dry_run=True))
        return Outcome(code, answer, None, False, cluster.local.warnings)

    def send(self, write: Write) -> tuple[int, Json]:
        url = self.kind.url(write.api_version, write.subresource)
        options = {"fieldManager": write.manager, "force": "true" * write.is_forced, "dryRun": "All" * write.is_dry_run}
        body = self.body(write, url)
        encoded = protobuf.encode(body) if write.is_protobuf else None
        media = protobuf.MEDIA if encoded else f"application/{PATCHES.get(write.verb, 'json')}"
        url = url.rpartition("/")[0] if write.action == "create" else url
        query = urlencode({name: value for name, value in options.items() if value})
        return self.cluster.send(METHODS.get(write.verb, "PATCH"), f"{url}?{query}", encoded or compact(body).encode(), media)

    def body(self, write: Write, url: str) -> Any:
        body = self.aliases.reveal(write.body, {CURRENT: self.version, STALE: self.stale_version})
        if write.verb == "delete":
            return {"apiVersion": "v1", "kind": "DeleteOptions"} | body | ({"dryRun": ["All"]} if write.is_dry_run else {})
        if write.verb in ("merge", "strategic", "json"):
            return body
        if write.verb == "update":
            is_converted = self.stored and (write.subresource == "scale" or write.api_version)
            body = edited(self.cluster.call("GET", url)[1] if is_converted else self.stored or {}, *map(Edit.parse, body))
        api_version, kind = TYPES.get(write.subresource, (write.api_version or self.kind.api_version, self.kind.name))
        return merged(body, {"apiVersion": api_version, "kind": kind, "metadata": {"name": self.kind.object_name}})

    def read(self) -> None:
        """Waits for the API server's own controllers, if the kind has any."""
        deadline = time.monotonic() + PATIENCE
        while True:
            code, answer = self.cluster.call("GET", self.kind.url())
            if code not in (200, 404):
                raise ConnectionError(f"GET {self.kind.url()}: {answer}")
            self.stored = answer if code == 200 else None
            if not self.stored or not self.kind.is_reconciled or self.kind.is_reconciled(self.stored) or time.monotonic() > deadline:
                return
            time.sleep(0.02)

    def unprotect(self) -> None:
        """Only Kubernetes adds this finalizer. With it, every later write of the class would differ."""
        if CLASS_PROTECTION in (finalizers := at(self.stored, ("metadata", "finalizers")) or []):
            self.cluster.call("PATCH", self.kind.url(), {"metadata": {"finalizers": [name for name in finalizers if name != CLASS_PROTECTION]}})
            self.read()

    def remove(self) -> None:
        url = self.kind.url()
        for _ in range(5):
            if not self.stored:
                return
            if self.stored["metadata"].get("finalizers"):
                self.cluster.call("PATCH", url, {"metadata": {"finalizers": None}})
            if self.kind.name == "Namespace":
                self.cluster.call("PUT", f"{url}/finalize", {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": self.kind.object_name}})
            self.cluster.call("DELETE", f"{url}?gracePeriodSeconds=0&propagationPolicy=Background")
            self.read()
        raise ConnectionError(f"{url} cannot be removed from {self.cluster.kubeconfig.parent.name}: {self.stored}")
