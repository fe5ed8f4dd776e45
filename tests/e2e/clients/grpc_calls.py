"""Calls for the tests that grpc.sh runs, through generated stubs. Their first argument is the namespace."""

import json
import sys
from dataclasses import dataclass
from typing import Any

import grpc
from caravel.cluster.v1 import objects_pb2 as api
from caravel.cluster.v1.objects_pb2_grpc import ObjectsStub
from client import connect, detail
from google.rpc.error_details_pb2 import BadRequest, ErrorInfo

Json = dict[str, Any]
Metadata = tuple[tuple[str, str], ...]

NAMESPACE = sys.argv[1]
VIEWER = (("impersonate-user", "viewer"),)
NOBODY = (("impersonate-user", "nobody"),)
DEPLOYMENTS = {"group": "apps", "version": "v1", "resource": "deployments"}
PODS = {"version": "v1", "resource": "pods"}
MAPS = {"resource": {"version": "v1", "resource": "configmaps"}, "namespace": NAMESPACE}
TALKER = {"namespace": NAMESPACE, "name": "talker"}
objects = ObjectsStub(connect())


def request(method: str, /, **fields: Any) -> Any:
    """An `object` or a `patch` is encoded as JSON, unless it is bytes."""
    encoded = {key: json.dumps(fields[key]).encode() for key in ("object", "patch") if not isinstance(fields.get(key, b""), bytes)}
    message = api.DESCRIPTOR.services_by_name["Objects"].methods_by_name[method].input_type
    return getattr(api, message.name)(**fields | encoded)


def call(method: str, metadata: Metadata = (), /, **fields: Any) -> Any:
    """Returns the response, or an iterator of responses for a streaming method."""
    return getattr(objects, method)(request(method, **fields), metadata=metadata, timeout=60)


def result(method: str, metadata: Metadata = (), /, **fields: Any) -> Any:
    """Returns the object of the response."""
    return json.loads(call(method, metadata, **fields).object)


@dataclass
class Failure:
    error: grpc.RpcError

    @property
    def info(self) -> Any:
        return detail(self.error, ErrorInfo)

    @property
    def causes(self) -> list[tuple[str, str]]:
        return [(cause.reason, cause.field) for cause in detail(self.error, BadRequest).field_violations]


def fails(code: str, text: str, method: str, metadata: Metadata = (), /, **fields: Any) -> Failure:
    try:
        response = call(method, metadata, **fields)
        response = list(response) if hasattr(response, "__next__") else response
    except grpc.RpcError as error:
        assert error.code().name == code and text in error.details(), error
        return Failure(error)
    raise AssertionError(f"{method} succeeded: {response}")


def config_map(data: Json, **metadata: Any) -> Json:
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}
