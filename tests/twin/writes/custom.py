"""The CRDs whose objects are written: one with every type of list and map, and one without a schema."""

from ..cluster import Json

GROUP = "writes.twin.test"
STRING, INTEGER = {"type": "string"}, {"type": "integer"}
FREE = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}


def struct(**properties: Json) -> Json:
    return {"type": "object", "properties": properties}


def array(items: Json, list_type: str, *keys: str) -> Json:
    return {"type": "array", "items": items, "x-kubernetes-list-type": list_type} | ({"x-kubernetes-list-map-keys": keys} if keys else {})


def definition(kind: str, scope: str, schema: Json, **rest: Json) -> Json:
    plural = f"{kind.lower()}s"
    versions = [{"name": name, "served": True, "storage": name == "v1", "schema": {"openAPIV3Schema": schema}} | rest for name in ("v1", "v2")]
    spec = {"group": GROUP, "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": versions}
    return {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": f"{plural}.{GROUP}"}, "spec": spec}


PORT = struct(port=INTEGER, protocol=STRING | {"default": "TCP"}, note=STRING) | {"required": ["port"]}
SPEC = struct(
    replicas=INTEGER, ratio={"type": "number"}, size={"x-kubernetes-int-or-string": True}, paused={"type": "boolean"},
    mode=STRING | {"enum": ["On", "Off"], "default": "On"}, optional=STRING | {"nullable": True},
    fixed=STRING | {"x-kubernetes-validations": [{"rule": "self == oldSelf"}]},
    args=array(STRING, "atomic"), tags=array(STRING, "set"), ports=array(PORT, "map", "port", "protocol"),
    settings={"type": "object", "additionalProperties": STRING},
    selector={"type": "object", "additionalProperties": STRING, "x-kubernetes-map-type": "atomic"},
    limits=struct(low=INTEGER | {"default": 1}, high=INTEGER | {"maximum": 10}), free=FREE,
)
STATUS = struct(replicas=INTEGER, phase=STRING, conditions=array(struct(type=STRING, status=STRING) | {"required": ["type"]}, "map", "type"))
SUBRESOURCES: Json = {"status": {}, "scale": {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"}}
DEFINITIONS = [
    definition("Widget", "Namespaced", struct(spec=SPEC, status=STATUS), subresources=SUBRESOURCES),
    definition("Gadget", "Cluster", struct(spec=SPEC, status=STATUS)),
    definition("Blob", "Namespaced", struct(spec=FREE, status=FREE) | FREE, subresources={"status": {}}),
]
SAMPLE = {"spec": {"replicas": 1, "ratio": 1, "args": ["a", "b"], "tags": ["a", "b"], "ports": [{"port": 80}, {"port": 81}], "settings": {"a": "b"}}}
