"""Scale, status, logs, metrics and delete over gRPC."""

import json
import subprocess

from grpc_calls import DEPLOYMENTS, NAMESPACE, NOBODY, PODS, TALKER, VIEWER, Json, call, fails

WEB = {"resource": DEPLOYMENTS, "namespace": NAMESPACE, "name": "web"}

assert call("UpdateScale", **WEB, replicas=2).replicas == 2
fails("NOT_FOUND", 'deployments.apps "absent" not found', "UpdateScale", **WEB | {"name": "absent"}, replicas=1)
scale = call("GetScale", VIEWER, **WEB)
assert (scale.replicas, scale.selector) == (2, "app=web"), scale
assert call("UpdateScale", **WEB, replicas=3, dry_run=True).replicas == 3
fails("INVALID_ARGUMENT", "replicas: required", "UpdateScale", **WEB)
fails("INVALID_ARGUMENT", "greater than or equal to 0", "UpdateScale", **WEB, replicas=-1)
fails("ABORTED", "has been modified", "UpdateScale", **WEB, replicas=1, resource_version="1")
fails("PERMISSION_DENIED", 'cannot patch resource "deployments/scale"', "UpdateScale", VIEWER, **WEB, replicas=1)
assert call("GetScale", **WEB).replicas == 2
assert call("UpdateScale", **WEB, replicas=0).replicas == 0
print("ok   scale: read, dry run, precondition, RBAC, to zero")

pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "talker"}, "status": {"conditions": [{"type": "example.com/seen", "status": "True"}]}}
status: Json = {"resource": PODS, **TALKER, "field_manager": "tool", "object": pod}
fails("PERMISSION_DENIED", 'cannot patch resource "pods/status"', "ApplyStatus", VIEWER, **status)
assert b"example.com/seen" in call("ApplyStatus", **status).object
conditions = json.loads(call("GetStatus", VIEWER, resource=PODS, **TALKER).object)["status"]["conditions"]
assert {"example.com/seen", "Ready"} <= {condition["type"] for condition in conditions}, conditions
print("ok   status: applied and read")

assert b"".join(chunk.data for chunk in call("StreamPodLogs", VIEWER, **TALKER, limit_bytes=3)) == b"fir"
assert b"".join(chunk.data for chunk in call("StreamPodLogs", **TALKER, tail_lines=0)) == b""
fails("PERMISSION_DENIED", 'cannot get resource "pods/log"', "StreamPodLogs", NOBODY, **TALKER)
fails("INVALID_ARGUMENT", "container other is not valid", "StreamPodLogs", **TALKER, container="other")
fails("NOT_FOUND", "namespace: required", "GetObject", resource=DEPLOYMENTS, name="web")
fails("NOT_FOUND", 'group "apps"', "ListObjects", resource={"version": "v1", "resource": "deployments"})
fails("NOT_FOUND", '"absent" not found', "StreamPodLogs", namespace=NAMESPACE, name="absent")

(sample,) = call("ListPodMetrics", **TALKER).pods
assert sample.timestamp and sample.containers[0].usage.memory_bytes > 0, sample
assert [one.name for one in call("ListPodMetrics", namespace=NAMESPACE, label_selector="run=talker").pods] == ["talker"]
nodes = call("ListNodeMetrics").nodes
assert nodes and all(node.name and node.usage.memory_bytes > 0 for node in nodes), nodes
fails("PERMISSION_DENIED", "metrics.k8s.io", "ListPodMetrics", NOBODY, namespace=NAMESPACE)
fails("PERMISSION_DENIED", "metrics.k8s.io", "ListNodeMetrics", NOBODY)
print("ok   metrics of pods and nodes")

custom: Json = {"namespace": NAMESPACE, "resource": "pods", "metric": "queue_depth"}
for selection, expected in (({"name": "talker"}, 3.5), ({"label_selector": "run=talker"}, 3.5), ({"metric_label_selector": "queue=mail"}, 1.5)):
    (value,) = call("ListCustomMetrics", **custom | selection).values
    assert (value.metric, value.kind, value.namespace, value.name, value.value) == ("queue_depth", "Pod", NAMESPACE, "talker", expected), value
assert value.quantity == "1500m" and value.timestamp, value
(value,) = call("ListExternalMetrics", namespace=NAMESPACE, metric="queue_depth", label_selector="queue=print").values
assert (value.value, value.name) == (2, ""), value
assert any(each.resource.resource == "pods/queue_depth" or "queue_depth" in [sub.name for sub in each.subresources]
           for each in call("Discover", group="custom.metrics.k8s.io").resources)
fails("NOT_FOUND", "absent", "ListCustomMetrics", **custom | {"metric": "absent"}, name="talker")
fails("INVALID_ARGUMENT", "metric", "ListCustomMetrics", **custom | {"metric": ""})
fails("PERMISSION_DENIED", "custom.metrics.k8s.io", "ListCustomMetrics", NOBODY, **custom)
fails("PERMISSION_DENIED", "external.metrics.k8s.io", "ListExternalMetrics", NOBODY, namespace=NAMESPACE, metric="queue_depth")
print("ok   custom and external metrics")

followed = call("StreamPodLogs", **TALKER, follow=True)
log = next(followed).data
subprocess.run(["kubectl", "-n", NAMESPACE, "exec", "talker", "--", "touch", "/tmp/go"], check=True)
log += b"".join(chunk.data for chunk in followed)
assert log == b"first\nsecond\n", log
print("ok   a followed log streams, and ends with its container")

fails("INVALID_ARGUMENT", "name: required", "DeleteObject", resource=DEPLOYMENTS, namespace=NAMESPACE)
fails("INVALID_ARGUMENT", "propagationPolicy", "DeleteObject", **WEB, propagation_policy="Soon")
fails("ABORTED", "Precondition failed", "DeleteObject", **WEB, uid="another")
fails("PERMISSION_DENIED", 'cannot delete resource "deployments"', "DeleteObject", VIEWER, **WEB)
fails("PERMISSION_DENIED", "may not be deleted", "DeleteObject", resource={"version": "v1", "resource": "namespaces"}, name="default", dry_run=True)
call("DeleteObject", **WEB, dry_run=True)
uid = json.loads(call("GetObject", **WEB).object)["metadata"]["uid"]
call("DeleteObject", **WEB, uid=uid, propagation_policy="Background")
fails("NOT_FOUND", '"web" not found', "GetObject", **WEB)
print("ok   delete: dry run, precondition, RBAC, admission")
