"""Reads the written pods, whose format pods/shared.yaml explains, and turns a row into a manifest."""

import copy
from pathlib import Path

import yaml  # type: ignore[import-untyped,unused-ignore]

from ..cluster import Json
from . import images

HERE = Path(__file__).parent
SHARED = HERE / "pods/shared.yaml"
CONTAINER = {"image": "twin:plain", "imagePullPolicy": "Never"}


def objects() -> list[Json]:
    """The objects that every namespace has."""
    look = {"kind": "ConfigMap", "metadata": {"name": "look"}, "data": {"look": (HERE / "look").read_text()}}
    return [*yaml.safe_load(SHARED.read_text())["objects"], look]


def rows() -> dict[str, Json]:
    text = "".join(file.read_text() for file in [SHARED, *sorted(set(SHARED.parent.glob("*.yaml")) - {SHARED})])
    table: dict[str, Json] = yaml.safe_load(text)
    del table["objects"], table["shared"]
    template = table.pop("published")
    for name in images.published():
        table[f"published-{name}"] = template | {"c": template["c"] | {"image": f"{images.REGISTRY}/published:{name}"}}
    return table


def container(name: str, row: Json) -> Json:
    made: Json = {"name": name, **CONTAINER, **row}
    if "run" in made:
        made["command"] = ["sh", "-c", made.pop("run")]
    for volume in made.pop("mounts", []):
        made["volumeMounts"] = [*made.get("volumeMounts", []), {"name": volume, "mountPath": f"/v/{volume}"}]
    return made


def manifest(name: str, row: Json) -> Json:
    spec = {
        "nodeName": "%NODE%",
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 2,
        "containers": [container(*named) for named in {"c": row.get("c", {}), **row.get("more", {})}.items()],
        "initContainers": [container(*named) for named in row.get("init", {}).items()],
        "volumes": [{"name": volume, **source} for volume, source in row.get("volumes", {}).items()],
        **row.get("spec", {}),
    }
    return copy.deepcopy({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, **row.get("metadata", {})}, "spec": spec})


def storage(volume: Json) -> list[Json]:
    """A PersistentVolume with this spec, and a claim for it."""
    spec = {"accessModes": ["ReadWriteOnce"], "storageClassName": "", "capacity": {"storage": "1Mi"}, **volume}
    claim = {"accessModes": spec["accessModes"], "storageClassName": "", "volumeName": "%NS%-%POD%", "resources": {"requests": spec["capacity"]}}
    return [
        {"kind": "PersistentVolume", "metadata": {"name": "%NS%-%POD%"}, "spec": spec},
        {"kind": "PersistentVolumeClaim", "metadata": {"name": "%POD%"}, "spec": claim},
    ]
