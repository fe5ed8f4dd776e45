"""Draws values from a schema. The pools are small, so that managers often write the same field and the same value."""

from random import Random
from typing import Any

from ..cluster import Json
from .document import Path
from .schema import Schema

# Each row spells one value in several ways.
QUANTITIES: list[list[Any]] = [
    ["1Gi", "1073741824", 1073741824, "1024Mi"], ["2Gi", "2147483648", "2048Mi"], ["1G", "1e9", "1000M", "1000000000"],
    ["500m", "0.5", 0.5, "5e-1"], ["1", "1000m", 1, "1.0"], ["2", "2000m", 2],
]
TIMES = [["2020-01-01T00:00:00Z", "2020-01-01T02:00:00+02:00"], ["2021-06-01T12:00:00Z", "2021-06-01T12:00:00+00:00"]]
MICRO_TIMES = [["2020-01-01T00:00:00.123456Z", "2020-01-01T02:00:00.123456+02:00"], ["2021-06-01T12:00:00.000000Z"]]
SPELLINGS: dict[str, list[list[Any]]] = {"Quantity": QUANTITIES, "Time": TIMES, "MicroTime": MICRO_TIMES, "number": [[1, 1.0], [2.5], [100, 100.0]]}
BY_TYPE: dict[str, list[Any]] = {
    "string": ["a", "b", "c"], "integer": [0, 1, 1, 2, 3, 30], "boolean": [True, False], "IntOrString": [1, 2, "50%", "http"],
    "any": [{}, {"a": 1}, {"a": [2, 1], "b": {"c": "d"}}],
}
ZEROS: Json = {"string": "", "integer": 0, "number": 0, "boolean": False, "array": [], "object": {}, "map": {}, "any": {}}
FIXED_IPS, FIXED_PORTS = ["10.43.0.200", "10.43.0.201"], [30010, 30011]
# Valid values for strings and integers whose schema does not say what is valid. No pool may make a webhook or a policy match real objects.
POOLS: dict[str, list[Any]] = {
    "finalizers": ["twin.test/a", "twin.test/b"],
    "ip ips addresses hostIP podIP externalIPs loadBalancerIP nameservers": ["10.1.0.1", "10.1.0.2"],
    "cidr cidrs podCIDR podCIDRs loadBalancerSourceRanges except": ["10.1.0.0/24", "10.2.0.0/24"],
    "clusterIP clusterIPs": [*FIXED_IPS, "None"],
    "nodePort healthCheckNodePort": FIXED_PORTS,
    "port containerPort hostPort endPort": [80, 81, 443],
    "mountPath devicePath workingDir nonResourceURLs": ["/a", "/b"],
    "path": ["a", "/a", "/b"],
    "apiVersion": ["v1"],
    "status": ["True", "False", "Unknown"],
    "operator": ["In", "NotIn", "Exists"],
    "fieldPath": ["metadata.name", "metadata.namespace"],
    "schedule": ["@daily", "0 * * * *"],
    "timeZone": ["Etc/UTC"],
    "expression": ["true", "false"],
    "expirationSeconds": [600, 3600],
    "image": ["nginx", "nginx:1", "busybox:latest"],
    "controller signerName loadBalancerClass managedBy": ["twin.test/a", "twin.test/b"],
}
BY_NAME = {name: pool for names, pool in POOLS.items() for name in names.split()}
METADATA = ["labels", "labels", "annotations", "annotations", "finalizers", "ownerReferences"]
RARE_METADATA = ["generateName", "generation", "deletionGracePeriodSeconds"]
# The first two would make a server connect to something. The reference runs without the feature of the third.
SKIPPED = {"url", "conversion", "podCertificate"}


def fields(rng: Random, schema: Schema) -> list[str]:
    if schema.name == "ObjectMeta":
        return METADATA + (RARE_METADATA if rng.random() < 0.2 else [])
    return [name for name in schema.fields if name not in SKIPPED]


def keys(schema: Schema) -> list[str]:
    """The keys that a map may get."""
    return ["cpu", "memory", "storage"] if schema.child("").type == "Quantity" else ["a", "b", "twin.test/c"]


def draw(rng: Random, schema: Schema, path: Path, depth: int = 0) -> Any:
    if schema.type == "object":
        optional = fields(rng, schema)
        names = schema.node.get("required", []) + rng.sample(optional, min(len(optional), rng.choice([1, 1, 2]) if depth < 4 else 0))
        return {name: draw(rng, schema.child(name), (*path, name), depth + 1) for name in names}
    if schema.type == "map":
        return {key: draw(rng, schema.child(key), (*path, key), depth + 1) for key in rng.sample(keys(schema), rng.choice([1, 2]))}
    if schema.type == "array":
        items = [item(rng, schema, path, depth) for _ in range(rng.choice([1, 2]))]
        return items[:1] if identity(schema, items[0]) == identity(schema, items[-1]) else items
    if "enum" in schema.node:
        return rng.choice(schema.node["enum"])
    if schema.type in SPELLINGS:
        return rng.choice(rng.choice(SPELLINGS[schema.type]))
    if schema.node.get("format") == "byte":
        return rng.choice(["YQ==", "Yg=="])
    name = next(part for part in reversed(path) if isinstance(part, str))
    named = [value for value in BY_NAME.get(name, []) if type(value) in map(type, BY_TYPE[schema.type])]
    return rng.choice(named or BY_TYPE[schema.type])


def item(rng: Random, schema: Schema, path: Path, depth: int = 0) -> Any:
    """Draws an item for the list, with the keys that identify it."""
    inner = schema.child(0)
    value = draw(rng, inner, (*path, 0), depth + 1)
    missing = [key for key in schema.list_keys[:1] if key not in value]
    return {key: draw(rng, inner.child(key), (*path, 0, key)) for key in missing} | value if missing else value


def identity(schema: Schema, value: Any) -> Any:
    return [value.get(key) for key in schema.list_keys] if schema.list_keys else value


def respellings(schema: Schema, value: Any) -> list[Any]:
    return [other for row in SPELLINGS.get(schema.type, []) if value in row for other in row if repr(other) != repr(value)]
