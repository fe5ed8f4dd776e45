"""Lists objects, watches them across the failure of a server, and drains a node, over gRPC. It uses kubectl's current context.

docs/operate/grpc.md explains it, and how to generate the stubs that it imports.
"""

import argparse
import base64
import json
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Any

import grpc
from caravel.cluster.v1 import objects_pb2 as api
from caravel.cluster.v1.objects_pb2_grpc import ObjectsStub
from google.rpc.error_details_pb2 import BadRequest, RetryInfo
from grpc_status import rpc_status

Json = dict[str, Any]


def connect(servers: str = "") -> grpc.Channel:
    """`servers` is a list such as `10.0.0.1:6443,10.0.0.2:6443`. Without it, the channel uses the kubeconfig's address."""
    config = json.loads(subprocess.check_output(["kubectl", "config", "view", "--minify", "--flatten", "--output=json"]))
    cluster, user = config["clusters"][0]["cluster"], config["users"][0]["user"]
    pems = (cluster.get("certificate-authority-data"), user.get("client-key-data"), user.get("client-certificate-data"))
    credentials = grpc.ssl_channel_credentials(*(pem and base64.b64decode(pem) for pem in pems))
    if "token" in user:
        credentials = grpc.composite_channel_credentials(credentials, grpc.access_token_call_credentials(user["token"]))
    options = {
        "grpc.default_authority": "kubernetes",  # Every server's certificate has this name.
        "grpc.service_config": json.dumps({"loadBalancingConfig": [{"round_robin": {}}], "healthCheckConfig": {"serviceName": ""}}),
        "grpc.keepalive_time_ms": 5000,
        "grpc.keepalive_timeout_ms": 5000,
        "grpc.http2.ping_timeout_ms": 5000,
        "grpc.http2.max_pings_without_data": 0,
        "grpc.max_reconnect_backoff_ms": 5000,
        "grpc.max_receive_message_length": 64 << 20,
    }
    target = f"ipv4:{servers}" if servers else cluster["server"]
    return grpc.secure_channel(target.replace("https://", ""), credentials, list(options.items()))


def detail(error: grpc.RpcError, kind: Any) -> Any:
    """Returns the error's detail of this type, or an empty one. An error of the client itself, such as a broken connection, has none."""
    found = kind()
    for packed in getattr(rpc_status.from_call(error), "details", []):
        packed.Unpack(found)
    return found


def retry_delay(error: grpc.RpcError) -> float:
    """Returns the seconds to wait before the next attempt, or raises the error if it is permanent."""
    if seconds := detail(error, RetryInfo).retry_delay.seconds:
        return float(seconds)
    if error.code().name in ("UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED"):
        return 1
    raise error


def list_objects(objects: ObjectsStub, **selection: Any) -> Iterator[Json]:
    request = api.ListObjectsRequest(**selection, limit=500)
    while True:
        page = objects.ListObjects(request, timeout=30)
        yield from map(json.loads, page.objects)
        if not page.continue_token:
            return
        request.continue_token = page.continue_token


def watch(objects: ObjectsStub, **selection: Any) -> Iterator[tuple[str, Json]]:
    """Yields RESET, every object as ADDED, SYNCED, and then each change once. After another RESET, discard what you know."""
    version = ""
    while True:
        if not version:
            yield "RESET", {}
        request = api.WatchObjectsRequest(**selection, resource_version=version, send_initial_events=not version)
        try:
            for event in objects.WatchObjects(request):
                version = event.resource_version
                if event.initial_events_end:
                    yield "SYNCED", {}
                elif event.type != "BOOKMARK":
                    yield event.type, json.loads(event.object)
        except grpc.RpcError as error:
            if error.code() == grpc.StatusCode.OUT_OF_RANGE:
                version = ""
            elif error.code() != grpc.StatusCode.CANCELLED:  # The server resets a watch that is not read for a minute.
                time.sleep(retry_delay(error))


NODES = api.Resource(version="v1", resource="nodes")
PODS = api.Resource(version="v1", resource="pods")


def must_leave(pod: Json) -> bool:
    is_mirror = "kubernetes.io/config.mirror" in pod["metadata"].get("annotations", {})
    is_daemon = any(owner.get("controller") and owner["kind"] == "DaemonSet" for owner in pod["metadata"].get("ownerReferences", []))
    return not is_mirror and not is_daemon


def evict(objects: ObjectsStub, pod: Json) -> float:
    """Makes one attempt, and returns the seconds to wait before the next."""
    where = {key: pod["metadata"][key] for key in ("namespace", "name")}
    options = {"preconditions": {"uid": pod["metadata"]["uid"]}}
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": where, "deleteOptions": options})
    try:
        objects.CreateObject(api.CreateObjectRequest(resource=PODS, **where, subresource="eviction", object=eviction.encode()), timeout=30)
        print("evicted {namespace}/{name}".format(**where))
    except grpc.RpcError as error:
        print("not evicted {namespace}/{name}:".format(**where), error.details())
        causes = [violation.reason for violation in detail(error, BadRequest).field_violations]
        if error.code().name not in ("NOT_FOUND", "ABORTED") and "NamespaceTerminating" not in causes:
            return retry_delay(error)
    return 1


def drain(objects: ObjectsStub, node: str, seconds: float) -> None:
    deadline = time.monotonic() + seconds
    cordon = api.PatchObjectRequest(resource=NODES, name=node, patch_type=api.PATCH_TYPE_MERGE, patch=b'{"spec": {"unschedulable": true}}')
    while time.monotonic() < deadline:
        try:
            objects.PatchObject(cordon, timeout=30)
            pods = list(filter(must_leave, list_objects(objects, resource=PODS, field_selector=f"spec.nodeName={node}")))
            if not pods:
                return
            delay = max((evict(objects, pod) for pod in pods if "deletionTimestamp" not in pod["metadata"]), default=1)
        except grpc.RpcError as error:
            delay = retry_delay(error)
        time.sleep(max(0, min(delay, deadline - time.monotonic())))
    raise TimeoutError(f"{node} was not drained within {seconds:g} s")


def parse_resource(text: str) -> api.Resource:
    *group, version, plural = text.split("/")
    return api.Resource(group="/".join(group), version=version, resource=plural)


def describe(item: Json) -> str:
    return " ".join(item["metadata"][key] for key in ("namespace", "name", "resourceVersion") if key in item.get("metadata", {}))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--servers", default="", help="the IPv4 addresses and ports of all servers, separated by commas")
    commands = parser.add_subparsers(dest="command", required=True)
    for name in ("list", "watch"):
        command = commands.add_parser(name)
        command.add_argument("resource", type=parse_resource, help="such as v1/pods or apps/v1/deployments")
        command.add_argument("namespace", nargs="?", default="")
    command = commands.add_parser("drain")
    command.add_argument("node")
    command.add_argument("--timeout", type=float, default=600, help="in seconds")
    options = parser.parse_args()
    objects = ObjectsStub(connect(options.servers))
    if options.command == "list":
        for item in list_objects(objects, resource=options.resource, namespace=options.namespace):
            print(describe(item))
    elif options.command == "watch":
        for change, item in watch(objects, resource=options.resource, namespace=options.namespace):
            print(f"{change} {describe(item)}".strip(), flush=True)
    else:
        drain(objects, options.node, options.timeout)
        print(f"{options.node} is drained")


if __name__ == "__main__":
    try:
        main()
    except grpc.RpcError as error:
        sys.exit(f"{error.code().name}: {error.details()}")
    except TimeoutError as error:
        sys.exit(str(error))
