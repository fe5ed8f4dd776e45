"""Draws the next write of a sequence from the object that kube-apiserver has stored."""

from dataclasses import dataclass, field, replace
from random import Random

from ..cluster import Json
from . import edits, patches
from .aliases import OWN_UID
from .document import Edit, edited, merge_patch, merged
from .kinds import Kind
from .write import CURRENT, STALE, Write

LENGTH = 20
MANAGERS = ["one", "one", "two", "three"]
VERBS = {"update": 4, "replace": 1, "merge": 2, "strategic": 2, "json": 2, "apply": 7}
# The top-level field that is mostly changed through each subresource.
SECTIONS = {"status": "status", "approval": "status", "resize": "spec", "ephemeralcontainers": "spec", "finalize": "spec"}
OTHER_UID = "00000000-0000-0000-0000-000000000000"


@dataclass
class Generator:
    rng: Random
    kind: Kind
    sample: Json = field(init=False)
    applied: dict[tuple[str, str], Json] = field(default_factory=dict)  # The last accepted apply, by manager and subresource.
    history: list[Write] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.sample = {"metadata": {}} | self.rng.choice(self.kind.samples)

    def chance(self, probability: float) -> bool:
        return self.rng.random() < probability

    def next(self, stored: Json | None) -> Write:
        if stored and self.chance(0.12):
            return self.rng.choice([self.history[-1], self.rng.choice(self.history)])
        manager = self.rng.choice(MANAGERS)
        write = self.draw(stored, manager) if stored else self.creation()
        return replace(
            write, manager=manager, is_forced=write.verb == "apply" and self.chance(0.4), is_dry_run=self.chance(0.05),
            is_protobuf=write.verb in ("create", "update", "replace", "delete") and not self.kind.is_custom and self.chance(0.35),
            api_version=self.kind.other_version if self.chance(0.2) else "",
        )

    def record(self, write: Write, is_accepted: bool) -> None:
        self.history.append(write)
        if is_accepted and write.verb == "apply" and not write.is_dry_run:
            self.applied[write.manager, write.subresource] = write.body

    def varied(self, document: Json, section: str = "") -> Json:
        for _ in range(self.rng.choice([0, 1, 1, 2])):
            document = edited(document, edits.draw(self.rng, document, self.kind.schema, section))
        return document

    def creation(self) -> Write:
        return Write(self.rng.choices(["create", "apply", "replace"], [10, 8, 1])[0], self.varied(self.sample))

    def draw(self, stored: Json, manager: str) -> Write:
        if self.chance(0.04):
            return Write("delete", self.delete_options())
        subresource = self.rng.choice(self.kind.subresources) if self.kind.subresources and self.chance(0.35) else ""
        if subresource == "binding":
            metadata = self.rng.choice([{}, {"annotations": {"a": "b"}}, {"labels": {"a": "b"}}, self.precondition()])
            return Write("create", {"metadata": metadata, "target": {"kind": "Node", "name": self.rng.choice("ab")}}, subresource)
        if subresource == "eviction":
            return Write("create", {"deleteOptions": self.delete_options()}, subresource)
        verb = self.rng.choices(list(VERBS), list(VERBS.values()))[0]
        write = self.scaling(verb) if subresource == "scale" else self.change(verb, stored, manager, subresource)
        return self.with_metadata(write, self.precondition()) if self.chance(0.1) else write

    def change(self, verb: str, stored: Json, manager: str, subresource: str) -> Write:
        schema = self.kind.schema
        usual = SECTIONS.get(subresource) or self.rng.choice(["spec" if "spec" in schema.fields else "", ""])
        section = usual if usual in schema.fields and self.chance(0.85) else ""
        if verb == "replace":
            return self.with_metadata(Write(verb, self.varied(self.sample, section), subresource), self.rng.choice([{}, {"resourceVersion": CURRENT}]))
        edit = edits.draw(self.rng, stored, schema, section)
        if subresource == "ephemeralcontainers" and self.chance(0.5):
            containers = stored["spec"].get("ephemeralContainers", [])
            edit = Edit("add", ("spec", "ephemeralContainers"), [*containers, {"name": f"debug-{len(containers)}", "image": "busybox"}])
        if verb != "apply" and self.chance(0.02):
            edit = Edit("add", ("metadata", "managedFields"), self.rng.choice([[], [{}]]))
        new = edited(stored, edit)
        if verb in ("update", "json"):
            return Write(verb, [] if self.chance(0.08) else [edit.operation()], subresource)
        if verb != "apply":
            return Write(verb, merge_patch(stored, new) if verb == "merge" else patches.strategic(stored, new, schema), subresource)
        previous = self.applied.get((manager, subresource))
        if self.chance(0.6) and (previous or not subresource):
            return Write(verb, self.varied(previous or self.sample, section), subresource)
        return Write(verb, merged(previous if self.chance(0.6) else {}, patches.partial(new, schema, edit.path)), subresource)

    def scaling(self, verb: str) -> Write:
        spec = self.rng.choice([{"replicas": 0}, {"replicas": 1}, {"replicas": 2}, {"replicas": 3}, {"replicas": -1}, {}])
        return Write(verb, [Edit("add", ("spec",), spec).operation()] if verb in ("update", "json") else {"spec": spec}, "scale")

    def precondition(self) -> Json:
        return self.rng.choice([{"resourceVersion": STALE}, {"resourceVersion": STALE}, {"resourceVersion": CURRENT}, {"uid": OTHER_UID}, {"uid": OWN_UID}])

    def with_metadata(self, write: Write, metadata: Json) -> Write:
        if isinstance(write.body, list):
            return replace(write, body=write.body + [Edit("add", ("metadata", name), value).operation() for name, value in metadata.items()])
        return replace(write, body=merged(write.body, {"metadata": metadata}))

    def delete_options(self) -> Json:
        options: Json = {
            "gracePeriodSeconds": self.rng.choice([0, 1, 600]), "preconditions": self.precondition(),
            "propagationPolicy": self.rng.choice(["Background", "Foreground", "Orphan"]),
        }
        return {name: value for name, value in options.items() if self.chance(0.35)}
