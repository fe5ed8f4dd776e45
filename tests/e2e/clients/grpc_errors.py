"""What HTTP tells a caller also arrives over gRPC, within the limits that grpcio has for metadata by default."""

from client import detail
from google.rpc.error_details_pb2 import BadRequest, RequestInfo, ResourceInfo, RetryInfo
from grpc_calls import MAPS, NAMESPACE, PODS, Json, call, config_map, fails, objects, request, result

KEYS = {f"key-{number}-{'x' * 40}": "1" for number in range(400)}
owned: Json = MAPS | {"name": "owned"}
first = result("ApplyObject", **owned, object=config_map(KEYS, name="owned"), field_manager="one")
call("PatchObject", **owned, patch_type="PATCH_TYPE_MERGE", patch={"data": {"a": "1"}})

failure = fails("ALREADY_EXISTS", "already exists", "CreateObject", **MAPS, object=config_map({}, name="owned"))
assert (failure.info.reason, failure.info.domain, failure.info.metadata["httpStatus"]) == ("AlreadyExists", "caravel.io", "409"), failure.info
assert "owned" in detail(failure.error, ResourceInfo).resource_name and detail(failure.error, RequestInfo).request_id
failure = fails("ABORTED", "has been modified", "UpdateObject", **owned, object=first)
assert (failure.info.reason, failure.causes) == ("Conflict", []), failure
failure = fails("ABORTED", "conflict", "ApplyObject", **owned, object=config_map({"a": "2"}, name="owned"), field_manager="two")
assert (failure.info.reason, failure.causes) == ("Conflict", [("FieldManagerConflict", ".data.a")]), failure
failure = fails("INVALID_ARGUMENT", "is invalid", "CreateObject", **MAPS, object=config_map({}, name="Capital"))
assert (failure.info.reason, failure.causes) == ("Invalid", [("FieldValueInvalid", "metadata.name")]), failure
repeated = b"apiVersion: v1\nkind: ConfigMap\nmetadata: {name: owned}\ndata: {a: two, a: three}"
assert '"a"' in fails("ABORTED", "conflict", "ApplyObject", **owned, object=repeated, field_manager="two").info.metadata["warnings"]
print("ok   reasons, causes and warnings of failures")

policy: Json = {"resource": {"group": "policy", "version": "v1", "resource": "poddisruptionbudgets"}, "namespace": NAMESPACE}
spec = {"minAvailable": 1, "selector": {"matchLabels": {"run": "talker"}}}
call("CreateObject", **policy, object={"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "talker"}, "spec": spec})
for event in call("WatchObjects", **policy):
    if b'"currentHealthy":1' in event.object:
        break
eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "talker"}}
failure = fails("RESOURCE_EXHAUSTED", "disruption budget", "CreateObject", resource=PODS, namespace=NAMESPACE, name="talker", subresource="eviction", object=eviction)
assert (failure.info.reason, failure.causes) == ("TooManyRequests", [("DisruptionBudget", "")]), failure
assert "needs 1 healthy pods" in detail(failure.error, BadRequest).field_violations[0].description
failure = fails("DEADLINE_EXCEEDED", "Too large resource version", "GetObject", **owned, resource_version=str(2**50))
assert detail(failure.error, RetryInfo).retry_delay.seconds == 1, failure
print("ok   a budget's refusal has its cause, and a retry delay arrives")

misspelt: Json = MAPS | {"object": config_map({}, name="misspelt") | {"däte": {}}, "dry_run": True}
response, answered = objects.CreateObject.with_call(request("CreateObject", **misspelt), timeout=60)
metadata = dict((*answered.initial_metadata(), *answered.trailing_metadata()))
assert list(response.warnings) == [metadata["warning-bin"].decode()] == ['unknown field "däte"'] and metadata["audit-id"], (response, metadata)
assert not call("CreateObject", **misspelt, field_validation="FIELD_VALIDATION_IGNORE").warnings
fails("INVALID_ARGUMENT", "däte", "CreateObject", **misspelt, field_validation="FIELD_VALIDATION_STRICT")
old = request("ListObjects", resource={"group": "batch", "version": "v1beta1", "resource": "cronjobs"}, namespace=NAMESPACE)
_, answered = objects.ListObjects.with_call(old, timeout=60)
assert b"deprecated" in dict(answered.initial_metadata())["warning-bin"]
print("ok   warnings of writes and of reads")

# Percent-encoding triples the size of these letters.
invalid = {f"{'é' * 200}{number}": "" for number in range(300)}
failure = fails("INVALID_ARGUMENT", "is invalid", "CreateObject", **MAPS, object=config_map(invalid, name="long"))
assert failure.causes and int(failure.info.metadata["omittedCauses"]) > 0, failure.info
failure = fails("ABORTED", "conflicts", "ApplyObject", **owned, object=config_map(dict.fromkeys(KEYS, "2"), name="owned"), field_manager="two")
assert failure.causes and len(failure.causes) + int(failure.info.metadata["omittedCauses"]) == len(KEYS), failure.info
fails("NOT_FOUND", "configmaps", "GetObject", **MAPS, name="é" * 3000)
assert len(call("CreateObject", **MAPS, object=config_map({}, name="long") | dict.fromkeys(list(invalid)[:30], 0), dry_run=True).warnings) == 30
print("ok   long errors and many warnings keep their codes")
