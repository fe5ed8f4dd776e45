"""Sends a sequence's requests to Caravel over gRPC, and rebuilds from each response what HTTP would have returned."""

# mypy: disable-error-code="import-not-found, import-untyped"

import base64
import json
import re
import subprocess
from typing import Any
from urllib.parse import parse_qsl

import grpc
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass
from google.rpc.error_details_pb2 import BadRequest, ErrorInfo
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase
from grpc_status import rpc_status

from ..cluster import Cluster, Json
from . import protobuf

SERVICE = "caravel.cluster.v1.Objects"
PATH = re.compile(
    r"/(api|apis/(?P<group>[^/]+))/(?P<version>[^/]+)(/namespaces/(?P<namespace>[^/]+)(?=/(?!status$|finalize$)))?"
    r"/(?P<resource>[^/]+)(/(?P<name>[^/]+))?(/(?P<subresource>[^/]+))?"
)
METHODS = {"GET": "GetObject", "POST": "CreateObject", "PUT": "UpdateObject", "PATCH": "PatchObject", "DELETE": "DeleteObject"}
PATCH_TYPES = {"json": "JSON", "merge": "MERGE", "strategic": "STRATEGIC_MERGE", "apply": "APPLY"}
CODES = {
    400: "INVALID_ARGUMENT", 403: "PERMISSION_DENIED", 404: "NOT_FOUND", 405: "UNIMPLEMENTED", 409: "ABORTED", 415: "INVALID_ARGUMENT",
    422: "INVALID_ARGUMENT", 429: "RESOURCE_EXHAUSTED", 500: "INTERNAL",
}  # fmt: skip


def fields(method: str, url: str, body: bytes | None, media: str) -> Json:
    path, _, query = url.partition("?")
    parts = PATH.fullmatch(path)
    assert parts, path
    found: Json = {key: parts[key] for key in ("namespace", "name", "subresource") if parts[key]}
    found["resource"] = {key: parts[key] for key in ("group", "version", "resource")}
    options: Json = dict(parse_qsl(query))
    if method == "DELETE":
        options |= json.loads(body or "{}")
        required = options.get("preconditions", {})
        grace = options.get("gracePeriodSeconds")
        found |= {"uid": required.get("uid"), "resource_version": required.get("resourceVersion")}
        found |= {"propagation_policy": options.get("propagationPolicy"), "grace_period_seconds": None if grace is None else int(grace)}
    elif method == "PATCH":
        patch_type = PATCH_TYPES[media.removeprefix("application/").partition("-")[0]]
        found |= {"patch": body, "patch_type": f"PATCH_TYPE_{patch_type}", "force": "force" in options, "field_manager": options.get("fieldManager")}
    elif method != "GET":
        found |= {"object": body, "field_manager": options.get("fieldManager")}
    return found | ({"dry_run": True} if "dryRun" in options else {})


class GrpcCluster(Cluster):
    """gRPC carries objects only as JSON or YAML, so writes in Kubernetes' protobuf still go over HTTP."""

    def __init__(self, http: Cluster) -> None:
        vars(self).update(vars(http))
        self.over_http = http
        config = json.loads(subprocess.check_output(["kubectl", "--kubeconfig", self.kubeconfig, "config", "view", "--flatten", "--minify", "-o", "json"]))
        data = config["clusters"][0]["cluster"] | config["users"][0]["user"]
        pems = (base64.b64decode(data[f"{name}-data"]) for name in ("certificate-authority", "client-key", "client-certificate"))
        self.credentials = grpc.ssl_channel_credentials(*pems)
        self.channel = grpc.secure_channel(self.address, self.credentials)
        self.methods = DescriptorPool(ProtoReflectionDescriptorDatabase(self.channel)).FindServiceByName(SERVICE).methods_by_name

    def reconnect(self) -> None:
        self.close()
        self.channel = grpc.secure_channel(self.address, self.credentials)

    def close(self) -> None:
        self.channel.close()

    def send(self, method: str, url: str, body: bytes | None, media: str) -> tuple[int, Json]:
        if media == protobuf.MEDIA:
            return super().send(method, url, body, media)
        described = self.methods[METHODS[method]]
        request, response = map(GetMessageClass, (described.input_type, described.output_type))
        stub = self.channel.unary_unary(f"/{SERVICE}/{described.name}", request.SerializeToString, response.FromString)
        try:
            answer = stub(request(**fields(method, url, body, media)), timeout=90)
        except grpc.RpcError as error:
            return self.failure_of(error)
        self.local.warnings = list(getattr(answer, "warnings", []))
        return 201 if getattr(answer, "created", False) else 200, json.loads(answer.object)

    def failure_of(self, error: Any) -> tuple[int, Json]:
        info, bad_request = ErrorInfo(), BadRequest()
        for packed in getattr(rpc_status.from_call(error), "details", []):
            _ = packed.Unpack(info) or packed.Unpack(bad_request)
        code = int(info.metadata.get("httpStatus", 0))
        if error.code().name != ("ALREADY_EXISTS" if info.reason == "AlreadyExists" else CODES.get(code)):
            raise ConnectionError(f"the code does not fit the HTTP status {code}: {error}")
        self.local.warnings = info.metadata.get("warnings", "").splitlines()
        causes = [{"reason": each.reason, "field": each.field, "message": each.description} for each in bad_request.field_violations]
        return code, {"kind": "Status", "reason": info.reason, "message": error.details(), "details": {"causes": causes}}
