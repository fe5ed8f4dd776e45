"""The listed differences that can be recognized only from the objects before and after a write.

Most are side effects of kube-apiserver's field manager, which compares how values are held in memory, and not what they mean.
"""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from ..cluster import Json
from .compare import Difference, Keys, owners, path_text, paths
from .document import at, compact
from .kinds import Kind
from .side import Outcome
from .write import Write

# The fields that a write to each subresource can change.
REACHABLE = {
    "": r"(?!status)", "status": "status", "scale": r"spec\.replicas", "ephemeralcontainers": r"spec\.ephemeralContainers",
    "resize": r"spec\.(resources|\w+\[.*\]\.(resources|resizePolicy))",
}  # fmt: skip


@dataclass(frozen=True)
class Step:
    """One write. The old object is that of Kubernetes, and a new object is what the write stored or, in a dry run, returned."""

    kind: Kind
    write: Write
    old: Json | None
    ours: Outcome
    theirs: Outcome

    def new(self, outcome: Outcome) -> Json | None:
        return outcome.answer if self.write.is_dry_run or not outcome.stored else outcome.stored

    def value(self, document: Json | None, path: str) -> Any:
        documents = (self.old, self.new(self.ours), self.new(self.theirs))
        known = (keys for each in documents for entry in entries(each) for keys in paths(entry.get("fieldsV1") or {}))
        return value_at(document, next((keys for keys in known if path_text(keys) == path), ("f:",)))

    def is_unchanged(self, path: str) -> bool:
        return bool(self.value(self.old, path) == self.value(self.new(self.theirs), path))

    @property
    def conflicts(self) -> list[str]:
        """The fields for which Kubernetes refused an apply, written as in a difference of ownership."""
        fields = [cause["field"] for cause in at(self.theirs.answer, ("details", "causes")) or [] if cause.get("reason") == "FieldManagerConflict"]
        return [re.sub(r"\[(\w+=.*?)\]", lambda keys: "[{" + re.sub(r"(\w+)=", r'"\1":', keys[1]) + "}]", field[1:]) for field in fields]


def entries(document: Json | None) -> list[Json]:
    return list(at(document, ("metadata", "managedFields")) or [])


def value_at(value: Any, keys: Keys) -> Any:
    for key in keys:
        if key.startswith("f:"):
            value = value.get(key[2:]) if isinstance(value, dict) else None
        else:
            wanted = json.loads(key[2:])
            matching = (item for item in value or [] if item == wanted or (key[0] == "k" and wanted.items() <= item.items()))
            value = next(matching, None)
    return value


def is_compared_by_form(value: Any) -> bool:
    """An atomic list or map, or a zero that Go omits from the live object."""
    return isinstance(value, list | dict) or not value


def is_equal_write(step: Step, difference: Difference) -> bool:
    """Kubernetes counts a generation, or changes the owner of an atomic value, although the value is what it was."""
    if difference.aspect.endswith("generation"):
        old, new = ({key: value for key, value in (each or {}).items() if key not in ("metadata", "status", "apiVersion")} for each in (step.old, step.new(step.theirs)))
        return old == new and int(difference.ours.replace("-", "0")) < int(difference.theirs.replace("-", "0"))
    if difference.aspect.endswith("ownership"):
        return is_compared_by_form(step.value(step.old, difference.path)) and step.is_unchanged(difference.path) and re.fullmatch(rf"{step.write.manager}/[^,]*", difference.theirs) is not None
    result = step.new(step.ours) if step.ours.code < 400 else step.ours.stored
    values = [(step.value(step.old, field), step.value(result, field)) for field in step.conflicts]
    return bool(values) and step.ours.code != 409 and all(old == new and is_compared_by_form(old) for old, new in values)


def is_reset_field(step: Step, difference: Difference) -> bool:
    """Kubernetes tracks a field that the strategy then resets."""

    def is_reset(path: str) -> bool:
        return not re.match(REACHABLE.get(step.write.subresource, "$"), path)

    if difference.aspect.endswith("ownership"):
        if difference.path.startswith("metadata.deletion") and "before-first-apply" in difference.ours + difference.theirs:
            return True
        before = owners(step.kind, step.old).get(difference.path, "-")
        is_kept = step.is_unchanged(difference.path) or difference.path == "metadata.generateName"
        return is_reset(difference.path) and (is_kept or step.write.subresource in ("resize", "ephemeralcontainers")) and difference.ours == before
    return bool(step.conflicts) and all(map(is_reset, step.conflicts))


def has_repeated_item(value: Any) -> bool:
    if isinstance(value, list):
        keys = {item["uid"] if isinstance(item, dict) and "uid" in item else compact(item) for item in value}
        return len(keys) < len(value) or any(map(has_repeated_item, value))
    return isinstance(value, dict) and any(map(has_repeated_item, value.values()))


def has_lost_owners(step: Step, difference: Difference) -> bool:
    """Kubernetes forgets owners after a write of a scale that changes nothing, or of an object with a repeated or keyless item."""
    if not difference.aspect.endswith("ownership"):
        return False
    if step.write.subresource == "scale":
        return step.is_unchanged("spec.replicas")
    # An item in the status counts too, although the strategy then resets it.
    is_in_status = not step.write.subresource and step.write.verb != "apply" and "conditions" in compact(step.write.body)
    if entries(step.new(step.theirs)):
        return False
    if step.kind.is_custom:
        return is_in_status or has_repeated_item(step.new(step.theirs))
    return is_in_status and bool(re.search(r'"type":null|"remove","path":"/status/conditions/\d+/type"', compact(step.write.body)))


def has_repeated_manager(document: Json | None) -> bool:
    """Kubernetes then keeps one of the entries at random, so the sequence cannot go on."""
    managers = [compact([entry.get(key) for key in ("manager", "operation", "apiVersion", "subresource")]) for entry in entries(document)]
    return len(set(managers)) < len(managers)


def awaits_collector(kind: Kind, document: Json | None) -> bool:
    """For the kinds that need Caravel's controllers, its garbage collector runs too, so the sequence cannot go on."""
    return bool(kind.is_reconciled and {"orphan", "foregroundDeletion"} & set(at(document, ("metadata", "finalizers")) or []))


def is_storage_version(step: Step, difference: Difference) -> bool:
    """Caravel records owners under the storage version, and with its names for the fields."""
    is_about_owners = difference.aspect.endswith("ownership") or "Apply failed with" in difference.ours + difference.theirs
    is_atomic_in_v1 = step.write.verb == "apply" and difference.path.startswith("spec.scaleTargetRef")
    return step.kind.api_version == "autoscaling/v1" and (is_about_owners or is_atomic_in_v1)


def is_overridden_utilization(step: Step, difference: Difference) -> bool:
    """An annotation has overridden the utilization on Kubernetes, so only Caravel had something to store."""
    ours, theirs = (at(each.stored, ("status", "currentCPUUtilizationPercentage")) for each in (step.ours, step.theirs))
    is_sent = step.write.subresource == "status" and "currentCPUUtilizationPercentage" in compact(step.write.body)
    return is_sent and ours != theirs and str(difference) == "version metadata.resourceVersion: changed <> kept"


def is_null_in_list(step: Step, difference: Difference) -> bool:
    is_zero = difference.aspect.endswith("object") and difference.ours == "-" and re.fullmatch(r'({"[^"]*":)?"0?"}?', difference.theirs)
    is_refused = difference.aspect == "verdict" and step.ours.code < 400 and step.theirs.code == 422
    nulls = re.findall(r'"([^"]+)":null', compact(step.write.body))
    is_named = any(difference.path.endswith(f".{key}") or f"[{key}]" in difference.path or f'"{key}"' in difference.theirs for key in nulls)
    is_named |= is_refused and any(f'"{key}":"0"' in step.theirs.answer["message"] for key in nulls)
    return step.write.verb == "strategic" and is_named and bool(is_zero or is_refused)


def has_keyless_item(step: Step, difference: Difference) -> bool:
    """An item of a merged list lacks its key, so Caravel names it by its index."""
    keys = (key for entry in entries(step.new(step.ours)) for path in paths(entry.get("fieldsV1") or {}) for key in path)
    is_about_items = difference.aspect.endswith("ownership") or difference.path.endswith("[order]")
    return is_about_items and any(key.startswith("i:") or key.endswith(':""}') for key in keys)


def is_emptied_object(step: Step, difference: Difference) -> bool:
    """An apply has null for an empty object that another manager owns."""
    is_kept = difference.aspect.endswith("object") and (difference.ours, difference.theirs) == ("{}", "-")
    return step.write.verb == "apply" and is_kept and f'"{difference.path.rpartition(".")[2]}":null' in compact(step.write.body)


def is_empty_collection(step: Step, difference: Difference) -> bool:
    """Kubernetes refuses the write only for empty lists or maps in fields that may not be set."""
    body = compact(step.write.body)

    def is_empty(cause: Json) -> bool:
        key = re.escape(cause.get("field", "").rpartition(".")[2])
        return cause.get("reason") == "FieldValueForbidden" and bool(re.search(rf'("{key}"|/{key}","value"):(\[\]|{{}})', body))

    causes = at(step.theirs.answer, ("details", "causes"))
    return difference.aspect == "verdict" and step.ours.code < 400 and bool(causes) and all(map(is_empty, causes))


RULES: dict[str, Callable[[Step, Difference], bool]] = {
    "equal-write": is_equal_write,
    "reset-field": is_reset_field,
    "lost-owners": has_lost_owners,
    "storage-version": is_storage_version,
    "autoscaler-annotations": is_overridden_utilization,
    "null-in-list": is_null_in_list,
    "keyless-item": has_keyless_item,
    "emptied-object": is_emptied_object,
    "empty-collection": is_empty_collection,
}


def explain(step: Step, difference: Difference) -> str | None:
    return next((name for name, applies in RULES.items() if applies(step, difference)), None)
