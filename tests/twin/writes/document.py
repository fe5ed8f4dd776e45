"""Paths into JSON documents, and edits in the form of JSON Patch operations."""

import json
from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

from ..cluster import Json

Path = tuple[str | int, ...]


@dataclass(frozen=True)
class Edit:
    op: str  # add, replace or remove
    path: Path
    value: Any = None

    def operation(self) -> Json:
        pointer = "".join("/" + str(part).replace("~", "~0").replace("/", "~1") for part in self.path)
        return {"op": self.op, "path": pointer} | ({} if self.op == "remove" else {"value": self.value})

    @classmethod
    def parse(cls, operation: Json) -> "Edit":
        parts = (part.replace("~1", "/").replace("~0", "~") for part in operation["path"].split("/")[1:])
        return cls(operation["op"], tuple(int(part) if part.isdigit() else part for part in parts), operation.get("value"))


def compact(value: Any) -> str:
    return json.dumps(value, separators=(",", ":"))


def at(document: Any, path: Path) -> Any:
    """Returns None if the path does not exist."""
    try:
        for part in path:
            document = document[part]
    except (LookupError, TypeError):
        return None
    return document


def edited(document: Any, *edits: Edit) -> Any:
    """Returns a copy. An edit that does not fit is skipped, because a shortened sequence may lack the write that it relies on."""
    document = deepcopy(document)
    for edit in edits:
        parent, last = at(document, edit.path[:-1]), edit.path[-1]
        if isinstance(parent, list) and isinstance(last, int):
            parent[last : last + (edit.op != "add")] = [] if edit.op == "remove" else [deepcopy(edit.value)]
        elif isinstance(parent, dict) and edit.op == "remove":
            parent.pop(last, None)
        elif isinstance(parent, dict):
            parent[last] = deepcopy(edit.value)
    return document


def children(value: Any) -> list[tuple[str | int, Any]]:
    if isinstance(value, dict):
        return sorted(value.items())
    return list(enumerate(value)) if isinstance(value, list) else []


def walk(value: Any, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yields parents before their children."""
    yield path, value
    for key, child in children(value):
        yield from walk(child, (*path, key))


def merge_patch(old: Any, new: Any) -> Any:
    """The JSON merge patch (RFC 7386) from one document to the other. Another spelling of a number counts as a change."""
    if not (isinstance(old, dict) and isinstance(new, dict)):
        return new
    changed = {key: merge_patch(old.get(key), value) for key, value in new.items() if key not in old or compact(old[key]) != compact(value)}
    return changed | {key: None for key in old if key not in new}


def merged(base: Any, overlay: Any) -> Any:
    if not (isinstance(base, dict) and isinstance(overlay, dict)):
        return overlay
    return base | {key: merged(base.get(key), value) for key, value in overlay.items()}
