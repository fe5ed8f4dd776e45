"""The OpenAPI v3 schemas that kube-apiserver publishes."""

from dataclasses import dataclass

from ..cluster import Json
from .document import Path


@dataclass(frozen=True)
class Schema:
    node: Json
    definitions: Json
    name: str = ""  # The last part of the definition's name, such as `Quantity`.

    def resolve(self, node: Json) -> "Schema":
        reference = node.get("$ref") or node.get("allOf", [{}])[0].get("$ref")
        if not reference:
            return Schema(node, self.definitions)
        name = reference.rpartition("/")[2]
        return Schema(self.definitions[name] | node, self.definitions, name.rpartition(".")[2])

    @property
    def type(self) -> str:
        """An OpenAPI type, `map`, `any`, or the name of a type with a format of its own."""
        if self.name in ("Quantity", "IntOrString", "Time", "MicroTime"):
            return self.name
        if self.node.get("x-kubernetes-int-or-string"):
            return "IntOrString"
        if self.node.get("additionalProperties"):
            return "map"
        if self.node.get("type", "object") == "object" and not self.fields:
            return "any"
        return str(self.node.get("type", "object"))

    @property
    def fields(self) -> list[str]:
        return sorted(self.node.get("properties", {}))

    @property
    def merge_key(self) -> str:
        """The field by which a strategic merge patch identifies the items of this list."""
        return str(self.node.get("x-kubernetes-patch-merge-key", ""))

    @property
    def is_merged(self) -> bool:
        return "merge" in self.node.get("x-kubernetes-patch-strategy", "")

    @property
    def list_keys(self) -> list[str]:
        """The fields by which an apply identifies the items of this list."""
        return list(self.node.get("x-kubernetes-list-map-keys", [self.merge_key] if self.merge_key else []))

    def child(self, key: str | int) -> "Schema":
        node = self.node.get("items") if isinstance(key, int) else self.node.get("properties", {}).get(key, self.node.get("additionalProperties"))
        return self.resolve(node if isinstance(node, dict) else {})

    def at(self, path: Path) -> "Schema":
        return self.child(path[0]).at(path[1:]) if path else self


def find(definitions: Json, api_version: str, kind: str) -> Schema:
    group, _, version = api_version.rpartition("/")
    wanted = {"group": group, "version": version, "kind": kind}
    return next(Schema(node, definitions) for node in definitions.values() if wanted in node.get("x-kubernetes-group-version-kind", []))
