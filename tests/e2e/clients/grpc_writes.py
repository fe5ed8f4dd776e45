"""Discovery, and each verb and subresource over gRPC. A caller without the right is refused for each."""

import base64
import json
import subprocess
from typing import Any

import grpc
from grpc_calls import DEPLOYMENTS, MAPS, NAMESPACE, NOBODY, PODS, VIEWER, Json, call, config_map, fails, objects, request, result


def guarded(right: str, method: str, /, **fields: Any) -> Any:
    """Makes the call as the viewer, who lacks the right `VERB RESOURCE`, and then as the administrator."""
    verb, resource = right.split()
    fails("PERMISSION_DENIED", f'cannot {verb} resource "{resource}"', method, VIEWER, **fields)
    return result(method, **fields)


def submit(group: str, kind: str, spec: Json, metadata: Any = ()) -> Any:
    resource = {"group": group, "version": "v1", "resource": f"{kind.lower()}s"}
    return result("CreateObject", metadata, resource=resource, object={"apiVersion": f"{group}/v1", "kind": kind, "spec": spec})["status"]


found = {(each.resource.group, each.resource.resource): each for each in call("Discover", VIEWER).resources if each.preferred}
listed = subprocess.check_output(["kubectl", "api-resources", "--output=name"], text=True).split()
assert not {name for name in listed if "metrics.k8s.io" not in name} - {f"{name}.{group}".rstrip(".") for group, name in found}, listed
pods = found["", "pods"]
assert (pods.kind, pods.namespaced, list(pods.short_names)) == ("Pod", True, ["po"]) and "deletecollection" in pods.verbs, pods
assert ("eviction", "policy/v1", "Eviction") in [(each.name, each.api_version, each.kind) for each in pods.subresources], pods
assert {each.resource.group for each in call("Discover", group="").resources} == {""}
assert call("ListObjects", resource=found["apps", "deployments"].resource, namespace=NAMESPACE).kind == "DeploymentList"
fails("PERMISSION_DENIED", "anonymous", "Discover", (("impersonate-user", "system:anonymous"),))
print("ok   discovery has what kubectl finds")

made = guarded("create configmaps", "CreateObject", **MAPS, object=config_map({"a": "1"}, generateName="made-", labels={"set": "a"}), field_manager="tool")
assert made["metadata"]["name"].startswith("made-") and made["metadata"]["managedFields"][0]["manager"] == "tool", made
one: Json = MAPS | {"name": made["metadata"]["name"]}
assert call("CreateObject", **MAPS, object=b"apiVersion: v1\nkind: ConfigMap\nmetadata: {name: dry}", dry_run=True).created
fails("NOT_FOUND", '"dry" not found', "GetObject", **MAPS, name="dry")
assert guarded("update configmaps", "UpdateObject", **one, object=made | {"data": {"a": "2"}})["data"] == {"a": "2"}
for patch_type, patch, data in (
    ("JSON", [{"op": "move", "from": "/data/a", "path": "/data/b"}], {"b": "2"}),
    ("MERGE", {"data": {"b": None, "c": "3"}}, {"c": "3"}),
    ("STRATEGIC_MERGE", {"data": {"$patch": "replace", "d": "4"}}, {"d": "4"}),
    ("APPLY", config_map({"e": "5"}, name=one["name"]), {"d": "4", "e": "5"}),
):
    patched = guarded("patch configmaps", "PatchObject", **one, patch_type=f"PATCH_TYPE_{patch_type}", patch=patch, field_manager=patch_type)
    assert patched["data"] == data, patched
fails("INVALID_ARGUMENT", "patch_type", "PatchObject", **one, patch={})
fails("NOT_FOUND", '"absent" not found', "PatchObject", **MAPS, name="absent", patch_type="PATCH_TYPE_MERGE", patch={})
large = config_map({"text": "compressible " * 50_000}, name="large", labels={"set": "a"})
response = objects.CreateObject(request("CreateObject", **MAPS, object=large), compression=grpc.Compression.Gzip, timeout=60)
assert json.loads(response.object)["data"] == large["data"]
print("ok   create, update, the four patches, and a compressed request")

selected: Json = MAPS | {"label_selector": "set=a"}
page = call("ListObjects", **selected, limit=1)
rest = call("ListObjects", **selected, continue_token=page.continue_token)
assert [json.loads(each)["metadata"]["name"] for each in (*page.objects, *rest.objects)] == ["large", one["name"]] and not rest.continue_token
events = call("WatchObjects", VIEWER, **selected, send_initial_events=True)
initial = [next(events) for _ in range(3)]
assert [(each.type, bool(each.resource_version), each.initial_events_end) for each in initial] == [("ADDED", False, False)] * 2 + [("BOOKMARK", True, True)]
events.cancel()
fails("PERMISSION_DENIED", 'cannot watch resource "configmaps"', "WatchObjects", NOBODY, **selected)
fails("PERMISSION_DENIED", 'cannot deletecollection resource "configmaps"', "DeleteCollection", VIEWER, **selected)
assert call("DeleteCollection", **selected, dry_run=True).count == 2
assert call("DeleteCollection", **selected).count == 2
assert not call("ListObjects", **selected).objects and call("ListObjects", **MAPS).objects
resumed = call("WatchObjects", **selected, resource_version=initial[-1].resource_version, timeout_seconds=1)
assert [each.type for each in resumed if each.type != "BOOKMARK"] == ["DELETED"] * 2
print("ok   pages, the end of the initial events, deleting a collection, and resuming a watch")

web: Json = {"resource": DEPLOYMENTS, "namespace": NAMESPACE, "name": "web", "subresource": "scale"}
scale = result("GetObject", VIEWER, **web)
del scale["metadata"]["resourceVersion"]
assert guarded("update deployments/scale", "UpdateObject", **web, object=scale | {"spec": {"replicas": 1}})["spec"] == {"replicas": 1}
container = {"name": "main", "image": "busybox:1.36", "command": ["sleep", "600"], "resources": {"requests": {"cpu": "10m"}}}
spec = {"schedulerName": "nobody", "terminationGracePeriodSeconds": 0, "containers": [container]}
call("CreateObject", resource=PODS, namespace=NAMESPACE, object={"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "spare"}, "spec": spec})
spare: Json = {"resource": PODS, "namespace": NAMESPACE, "name": "spare"}
binding = {"apiVersion": "v1", "kind": "Binding", "metadata": {"name": "spare"}, "target": {"name": "node-1"}}
guarded("create pods/binding", "CreateObject", **spare, subresource="binding", object=binding)
assert result("GetObject", **spare)["spec"]["nodeName"] == "node-1"
changes: list[tuple[str, Json, str]] = [
    ("resize", {"spec": {"containers": [{"name": "main", "resources": {"requests": {"cpu": "21m"}}}]}}, "21m"),
    ("ephemeralcontainers", {"spec": {"ephemeralContainers": [{"name": "debugger", "image": "busybox:1.36"}]}}, "debugger"),
    ("status", {"status": {"conditions": [{"type": "example.com/seen", "status": "True"}]}}, "example.com/seen"),
]
for subresource, change, mark in changes:
    patched = guarded(f"patch pods/{subresource}", "PatchObject", **spare, subresource=subresource, patch_type="PATCH_TYPE_STRATEGIC_MERGE", patch=change)
    assert mark in json.dumps(patched), patched
eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "spare"}}
assert guarded("create pods/eviction", "CreateObject", **spare, subresource="eviction", object=eviction)["status"] == "Success"
fails("NOT_FOUND", '"spare" not found', "GetObject", **spare)
print("ok   subresources: scale, binding, resize, ephemeral containers, status and eviction")

command = "openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout /dev/null -subj /CN=tool"
pem = base64.b64encode(subprocess.run(command.split(), capture_output=True, check=True).stdout).decode()
signing: Json = {"resource": {"group": "certificates.k8s.io", "version": "v1", "resource": "certificatesigningrequests"}}
asked = result("CreateObject", **signing, object={
    "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest", "metadata": {"generateName": "tool-"},
    "spec": {"request": pem, "signerName": "example.com/nobody", "usages": ["client auth"]},
})  # fmt: skip
signing["name"] = asked["metadata"]["name"]
asked["status"] = {"conditions": [{"type": "Approved", "status": "True"}]}
approved = guarded("update certificatesigningrequests/approval", "UpdateObject", **signing, subresource="approval", object=asked)
assert approved["status"]["conditions"][0]["type"] == "Approved", approved
call("DeleteObject", **signing)

account: Json = {"resource": {"version": "v1", "resource": "serviceaccounts"}, "namespace": NAMESPACE, "name": "default", "subresource": "token"}
token_request = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}}
token = guarded("create serviceaccounts/token", "CreateObject", **account, object=token_request)["status"]["token"]
assert submit("authentication.k8s.io", "TokenReview", {"token": token})["user"]["username"] == f"system:serviceaccount:{NAMESPACE}:default"
assert submit("authentication.k8s.io", "SelfSubjectReview", {}, VIEWER)["userInfo"]["username"] == "viewer"
for verb, is_allowed in (("list", True), ("delete", False)):
    question = {"resourceAttributes": {"namespace": NAMESPACE, "verb": verb, "resource": "pods"}}
    assert submit("authorization.k8s.io", "SelfSubjectAccessReview", question, VIEWER)["allowed"] == is_allowed
    assert submit("authorization.k8s.io", "SubjectAccessReview", question | {"user": "viewer"})["allowed"] == is_allowed
for group, plural in (("authentication.k8s.io", "tokenreviews"), ("authorization.k8s.io", "subjectaccessreviews")):
    fails("PERMISSION_DENIED", f'cannot create resource "{plural}"', "CreateObject", VIEWER, resource={"group": group, "version": "v1", "resource": plural}, object={})
print("ok   a certificate's approval, a token request and the reviews")
