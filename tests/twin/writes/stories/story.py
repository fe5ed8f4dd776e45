"""A story creates an object, brings it into some state, and then tries one change."""

from dataclasses import dataclass
from typing import Any

from ...cluster import Json
from ..write import Write


@dataclass(frozen=True)
class Story:
    kind: str  # As in the name of a random sequence.
    writes: list[Write]


def patch(subresource: str = "", **body: Any) -> Write:
    return Write("strategic", body, subresource, manager="two")


def spec(**fields: Any) -> Write:
    return patch(spec=fields)


def meta(**fields: Any) -> Write:
    return patch(metadata=fields)


def status(**fields: Any) -> Write:
    return patch("status", status=fields)


def cases(name: str, kind: str, created: Json, changes: list[Write], after: tuple[Write, ...] = ()) -> dict[str, Story]:
    """One story for each change: NAME-1, NAME-2 and so on."""
    return {f"{name}-{number}": Story(kind, [Write("create", created), *after, change]) for number, change in enumerate(changes, 1)}


def node_terms(*terms: dict[str, str]) -> Json:
    return {"nodeSelectorTerms": [{"matchExpressions": [{"key": key, "operator": "In", "values": [term[key]]} for key in term]} for term in terms]}


def node_affinity(*terms: dict[str, str]) -> Json:
    return {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": node_terms(*terms)}}
