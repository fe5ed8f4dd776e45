"""Reduces objects to facts that two correct clusters share: no hashes, random names, UIDs, addresses, times or messages."""

import json
import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Any

from .cluster import Json

Facts = dict[tuple[str, str], list[str]]  # (object, field) -> its value in each of the objects that are alike
EXISTS = "exists"
SKIPPED = {"uid", "resourceVersion", "generation", "message", "template", "jobTemplate", "data", "nodePort", "apiVersion", "wake"}
RANDOM = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z|\b\d+\.\d+\.\d+\.\d+|[0-9a-f]{8}-[0-9a-f-]{27}")
HASHES = ("pod-template-hash", "controller-revision-hash", "controller.kubernetes.io/hash")


def image(pod: Json) -> str:
    return str(pod["spec"]["containers"][0]["image"])


def is_ready(it: Json) -> bool:
    return any((c["type"], c["status"]) == ("Ready", "True") for c in it.get("status", {}).get("conditions", []))


def is_deleting(it: Json) -> bool:
    return "deletionTimestamp" in it["metadata"]


def is_anonymous(meta: Json) -> bool:
    return "generateName" in meta and len(meta["name"]) == len(meta["generateName"]) + 5


def state(it: Json) -> str:
    """What tells objects with random names apart, and what steps select by."""
    meta = it["metadata"]
    words = ["deleting"] * is_deleting(it) + ["held"] * ("twin.test/hold" in meta.get("finalizers", []))
    if it["kind"] == "Pod":
        words += [image(it), it["status"]["phase"], *["ready"] * is_ready(it), *["free"] * (not meta.get("ownerReferences"))]
        words += [f"restarts={c['restartCount']}" for c in it["status"].get("containerStatuses", []) if c["restartCount"]]
        words += [f"cost={value}" for key, value in meta.get("annotations", {}).items() if key.endswith("deletion-cost")]
    if it["kind"] == "Node":
        words += sorted(f"{taint['key'].split('/')[-1]}:{taint['effect']}" for taint in it["spec"].get("taints", []))
    if it["kind"] in ("Pod", "Node") and meta.get("labels", {}).get("app", "web") != "web":
        words.append(f"app={meta['labels']['app']}")
    return ",".join(words)


class View:
    def __init__(self, objects: list[Json], aliases: dict[str, str]) -> None:
        """`aliases` grows: a name may be referred to after its object is gone."""
        self.objects = [it for it in objects if it["metadata"]["name"] not in ("default", "kube-root-ca.crt")]
        for it in self.objects:
            meta = it["metadata"]
            if it["kind"] in ("ReplicaSet", "ControllerRevision"):
                template = it.get("data", it)["spec"]["template"]
                aliases |= {value: image(template) for key, value in meta.get("labels", {}).items() if key in HASHES}
            if is_anonymous(meta):
                aliases[meta["name"]] = meta["generateName"] + "*"
                if it["kind"] == "Node":
                    pods = sorted(state(pod) for pod in self.objects if pod.get("spec", {}).get("nodeName") == meta["name"])
                    aliases[meta["name"]] = f"node({'; '.join([state(it), *pods])})"
        self.aliases = sorted(aliases.items(), key=lambda alias: -len(alias[0]))

    def aliased(self, text: str) -> str:
        for name, alias in self.aliases:
            text = text.replace(name, alias)
        return text

    def title(self, it: Json) -> str:
        """Such as `Pod/web-v2-* [v2,Running,ready] on $NS-a`."""
        node = it.get("spec", {}).get("nodeName")
        return self.aliased(f"{it['kind']}/{it['metadata']['name']} [{state(it)}]" + (f" on {node}" if node else ""))

    def select(self, pattern: str) -> list[Json]:
        """The objects whose titles match, in an order that both clusters share."""
        return [it for title, it in self.titled if re.match(pattern, title)]

    def get(self, kind: str, name: str) -> Json | None:
        return next((it for it in self.objects if (it["kind"], it["metadata"]["name"]) == (kind, name)), None)

    @cached_property
    def titled(self) -> list[tuple[str, Json]]:
        return sorted(((self.title(it), it) for it in self.objects), key=lambda pair: pair[0])

    @cached_property
    def facts(self) -> Facts:
        facts: Facts = defaultdict(list)
        for title, it in self.titled:
            for part in ungrouped(it):
                for name, value in flatten(self.aliased(json.dumps(part))):
                    facts[title, name].append(value)
        return {key: sorted(values) for key, values in facts.items()}


@dataclass(frozen=True, order=True)
class Difference:
    title: str
    name: str
    subject: str
    reference: str

    @property
    def kind(self) -> str:
        return f"{self.title.split('/')[0]} {self.name}"

    @property
    def object_name(self) -> str:
        return self.title.split()[0].partition("/")[2]

    def __str__(self) -> str:
        return f"{self.title} {self.name}: {self.subject} <> {self.reference}"


def compare(subject: View, reference: View) -> list[Difference]:
    ours, theirs = subject.facts, reference.facts
    keys = {key for key in ours.keys() | theirs.keys() if ours.get(key) != theirs.get(key)}
    keys -= {(title, name) for title, name in keys if name != EXISTS and (title, EXISTS) in keys}
    return sorted(Difference(*key, " | ".join(ours.get(key, ["-"])), " | ".join(theirs.get(key, ["-"]))) for key in keys)


def ungrouped(it: Json) -> list[Json]:
    """A mirrored slice follows the subsets of its Endpoints, which can be grouped in several ways."""
    if it["kind"] != "EndpointSlice" or "mirroring" not in it["metadata"]["labels"].get("endpointslice.kubernetes.io/managed-by", ""):
        return [it]
    return [it | {"endpoints": [endpoint], "ports": [port]} for endpoint in it.get("endpoints") or [{}] for port in it.get("ports") or [{}]]


@lru_cache(maxsize=8192)
def flatten(text: str) -> list[tuple[str, str]]:
    it = json.loads(text)
    return [(EXISTS, "yes"), *fields(it, "", it["metadata"].get("generation"))]


@lru_cache(maxsize=8192)
def masked(text: str) -> str:
    return RANDOM.sub("*", text)


def fields(value: Any, at: str, generation: int | None) -> Iterator[tuple[str, str]]:
    """Lists count as unordered, and what is null or empty as absent."""
    if isinstance(value, list) and at.endswith("conditions"):
        value = {condition.pop("type"): condition for condition in value}
    if at == "subsets":  # Addresses and ports can be grouped in several ways.
        lists = ("addresses", "notReadyAddresses")
        value = [{key: address, "port": port} for it in value or [] for key in lists for address in it.get(key, []) for port in it.get("ports", ["none"])]
    if isinstance(value, dict):
        for key in value.keys() - SKIPPED:
            yield from fields(value[key], f"{at}.{key}".lstrip("."), generation)
    elif isinstance(value, list):
        for item in value:
            yield at, " ".join(f"{name}={text}".lstrip("=") for name, text in sorted(fields(item, "", generation)))
    elif at.endswith("observedGeneration"):
        yield at, "current" if value == generation else "behind"
    elif value is not None:
        yield at, masked(str(value))
