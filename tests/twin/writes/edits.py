"""Draws one change to a document: a new value, a removal, another order, or another spelling of the same value."""

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any

from . import values
from .document import Edit, Path, children
from .schema import Schema


@dataclass(frozen=True)
class Place:
    path: Path
    value: Any
    schema: Schema


def places(value: Any, schema: Schema, path: Path = ()) -> list[Place]:
    """Everything in the document that a client may change."""
    found = [Place(path, value, schema)]
    for key, child in children(value) if schema.type != "any" else []:
        is_fixed = key in values.SKIPPED or (not path and key in ("apiVersion", "kind"))
        if not is_fixed and (schema.name != "ObjectMeta" or key in values.METADATA + values.RARE_METADATA):
            found += places(child, schema.child(key), (*path, key))
    return found


def member(rng: Random, place: Place) -> str | None:
    if not isinstance(place.value, dict) or place.schema.type not in ("object", "map"):
        return None
    names = values.keys(place.schema) if place.schema.type == "map" else values.fields(rng, place.schema)
    return rng.choice([name for name in names if place.path or name not in ("apiVersion", "kind")])


def add(rng: Random, place: Place) -> Edit | None:
    if isinstance(place.value, list) and place.schema.type == "array":
        return Edit("add", (*place.path, rng.randint(0, len(place.value))), values.item(rng, place.schema, place.path))
    name = member(rng, place)
    if name is None or name in place.value:
        return None
    path = (*place.path, name)
    return Edit("add", path, values.draw(rng, place.schema.child(name), path))


def change(rng: Random, place: Place) -> Edit | None:
    if isinstance(place.value, dict | list) and place.schema.type != "any":
        return None
    return Edit("replace", place.path, values.draw(rng, place.schema, place.path))


def remove(_rng: Random, place: Place) -> Edit | None:
    return Edit("remove", place.path) if place.path not in ((), ("metadata",)) else None


def reorder(_rng: Random, place: Place) -> Edit | None:
    return Edit("replace", place.path, place.value[::-1]) if isinstance(place.value, list) and len(place.value) > 1 else None


def respell(rng: Random, place: Place) -> Edit | None:
    others = values.respellings(place.schema, place.value)
    return Edit("replace", place.path, rng.choice(others)) if others else None


def spell_absence(rng: Random, place: Place) -> Edit | None:
    """Writes an absent field as empty or null, or omits an empty one."""
    if place.value in ({}, [], "", 0) and rng.random() < 0.7:
        return remove(rng, place)
    name = member(rng, place)
    if name is None or name in place.value:
        return None
    return Edit("add", (*place.path, name), values.ZEROS.get(place.schema.child(name).type) if rng.random() < 0.8 else None)


WEIGHTS: dict[Callable[[Random, Place], Edit | None], int] = {add: 6, change: 5, remove: 3, reorder: 3, respell: 3, spell_absence: 3}


def draw(rng: Random, document: Any, schema: Schema, section: str = "") -> Edit:
    """Changes something in the top-level field `section`, or anywhere if that is empty."""
    if section and not isinstance(document.get(section), dict):
        return Edit("add", (section,), values.draw(rng, schema.child(section), (section,)))
    candidates = [place for place in places(document, schema) if not section or place.path[:1] == (section,)]
    # Most fields are optional members of the outer structs, so those are tried more often.
    candidates += 3 * [place for place in candidates if len(place.path) < 2]
    while True:
        kind = rng.choices(list(WEIGHTS), list(WEIGHTS.values()))[0]
        for place in rng.sample(candidates, len(candidates)):
            if edit := kind(rng, place):
                return edit
