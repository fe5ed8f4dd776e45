"""Compares the outcomes of one write."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from ..cluster import Json
from .document import Edit, Path, at, compact, edited
from .kinds import Kind
from .side import Outcome

Keys = tuple[str, ...]  # A path in FieldsV1.
ABSENT = object()
# Compared as aspects of their own, or different by nature.
METADATA: list[Path] = [("metadata", name) for name in ("resourceVersion", "generation", "managedFields")]


@dataclass(frozen=True)
class Difference:
    aspect: str  # verdict, object, generation, ownership, version, answer, reason, causes or warnings
    path: str
    ours: str
    theirs: str

    def __str__(self) -> str:
        return f"{self.aspect} {self.path}: {self.ours} <> {self.theirs}"


def unequal(ours: Any, theirs: Any, path: str = "") -> Iterator[tuple[str, str, str]]:
    if isinstance(ours, dict) and isinstance(theirs, dict):
        for key in sorted(ours.keys() | theirs.keys()):
            yield from unequal(ours.get(key, ABSENT), theirs.get(key, ABSENT), f"{path}.{key}".lstrip("."))
    elif isinstance(ours, list) and isinstance(theirs, list) and len(ours) == len(theirs):
        if ours != theirs and sorted(map(compact, ours)) == sorted(map(compact, theirs)):
            yield f"{path}[order]", compact(ours), compact(theirs)
        else:
            for index, pair in enumerate(zip(ours, theirs, strict=True)):
                yield from unequal(pair[0], pair[1], f"{path}[{index}]")
    elif ours != theirs or type(ours) is not type(theirs):
        yield path or "exists", "-" if ours is ABSENT else compact(ours), "-" if theirs is ABSENT else compact(theirs)


def content(kind: Kind, document: Json | None) -> Any:
    if document and document.get("kind") == "Status":
        return {"kind": "Status"}
    return document and edited(document, *(Edit("remove", path) for path in METADATA + kind.uncompared))


def paths(fields: Json, above: Keys = ()) -> Iterator[Keys]:
    """The owned fields of FieldsV1."""
    for key, inner in fields.items():
        here = above if key == "." else (*above, key)
        yield from paths(inner, here) if inner else [here]


def path_text(keys: Keys) -> str:
    return "".join(f".{key[2:]}" if key.startswith("f:") else f"[{key[2:]}]" for key in keys).lstrip(".")


def owners(kind: Kind, document: Json | None) -> dict[str, str]:
    """The managers of each field. The order of the entries follows their times, so it is not compared."""
    found: dict[str, list[str]] = {}
    for entry in at(document, ("metadata", "managedFields")) or []:
        if not (kind.is_reconciled and entry.get("subresource")):
            version = entry["apiVersion"] if entry["apiVersion"] != kind.api_version else ""
            manager = "/".join(filter(None, [entry.get("manager"), entry["operation"], entry.get("subresource"), version]))
            for path in list(map(path_text, paths(entry.get("fieldsV1") or {}))) or ["(nothing)"]:
                found.setdefault(path, []).append(manager)
    return {path: ",".join(sorted(managers)) for path, managers in found.items()}


def of_objects(kind: Kind, ours: Json | None, theirs: Json | None) -> list[Difference]:
    found = [Difference("object", *each) for each in unequal(content(kind, ours), content(kind, theirs))]
    if not (ours and theirs):
        return found
    generations = [str(at(document, ("metadata", "generation")) or "-") for document in (ours, theirs)]
    if generations[0] != generations[1]:
        found.append(Difference("generation", "metadata.generation", *generations))
    our_owners, their_owners = owners(kind, ours), owners(kind, theirs)
    paths = sorted(path for path in our_owners.keys() | their_owners.keys() if our_owners.get(path) != their_owners.get(path))
    return found + [Difference("ownership", path, our_owners.get(path, "-"), their_owners.get(path, "-")) for path in paths]


def verdict(outcome: Outcome) -> str:
    return f"{outcome.code} {outcome.answer.get('message', '')[:400]!r}" if outcome.code >= 400 else f"{outcome.code}{' warned' * outcome.is_tolerated}"


def explanation(outcome: Outcome) -> Json:
    refusal = outcome.answer if outcome.code >= 400 else {}
    causes = {f"{cause.get('reason', '')} {cause.get('field', '')}" for cause in at(refusal, ("details", "causes")) or []}
    return {"reason": refusal.get("reason", ""), "causes": sorted(causes), "warnings": sorted(outcome.warnings)}


def of_explanations(ours: Outcome, theirs: Outcome) -> list[Difference]:
    """Caravel's causes and warnings are not always those of Kubernetes. Where they differ, gRPC must have those that Caravel has over HTTP."""
    if not ours.rehearsal:
        return []
    told, expected, own = map(explanation, (ours, theirs, ours.rehearsal))
    differing = [aspect for aspect in told if told[aspect] != expected[aspect] and (aspect == "reason" or told[aspect] != own[aspect])]
    return [Difference(aspect, "-", compact(told[aspect]), compact(expected[aspect])) for aspect in differing]


def of_write(kind: Kind, ours: Outcome, theirs: Outcome) -> list[Difference]:
    """The most significant difference comes first."""
    if ours.code != theirs.code:
        causes = [cause.get("field") or "" for side in (theirs, ours) for cause in at(side.answer, ("details", "causes")) or []]
        return [Difference("verdict", min(causes, default="").lstrip(".") or "-", verdict(ours), verdict(theirs))]
    found = of_objects(kind, ours.stored, theirs.stored)
    if ours.is_new_version != theirs.is_new_version:
        found.append(Difference("version", "metadata.resourceVersion", *("changed" if side.is_new_version else "kept" for side in (ours, theirs))))
    if ours.code < 400:
        known = {difference.path for difference in found}
        answers = of_objects(kind, ours.answer, theirs.answer)
        found += [Difference(f"answer-{each.aspect}", each.path, each.ours, each.theirs) for each in answers if each.path not in known]
    return found + of_explanations(ours, theirs)


def generalized(difference: Difference) -> str:
    """The same text for differences that probably have the same cause."""
    path = re.sub(r"\[(?!order).*?\](?=[.\[]|$)", "[]", difference.path)
    path = re.sub(r"^(spec\.)?(jobTemplate\.spec\.)?template\.", "TEMPLATE.", path)
    path = re.sub(r"\.(a|b|twin\.test/c|cpu|memory|storage)$", ".KEY", path)
    if difference.aspect == "verdict":
        sides = [side[:3] for side in (difference.ours, difference.theirs)]
    else:
        sides = [side if side in ("-", "{}", "[]", "null", '""', "changed", "kept") else "*" for side in (difference.ours, difference.theirs)]
    return f"{difference.aspect} {path}: {sides[0]} <> {sides[1]}"
