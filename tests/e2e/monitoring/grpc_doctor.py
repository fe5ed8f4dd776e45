"""`Diagnose` has the findings of `caravel doctor --output json`, which come on standard input."""

import json
import sys

import grpc
from caravel.cluster.v1.cluster_pb2 import DiagnoseRequest, Finding
from caravel.cluster.v1.cluster_pb2_grpc import ClusterStub
from client import connect

printed = json.load(sys.stdin)
cluster = ClusterStub(connect())
response = cluster.Diagnose(DiagnoseRequest(), timeout=60)
found = [(Finding.Severity.Name(each.severity).lower(), each.code, each.subject, each.remedy) for each in response.findings]
expected = [(each["severity"], each["code"], each.get("subject") or "", each["remedy"]) for each in printed["findings"]]
assert found and found == expected, (found, expected)
assert response.healthy == printed["healthy"] and response.checked, response
try:
    cluster.Diagnose(DiagnoseRequest(), metadata=[("impersonate-user", "nobody")], timeout=60)
    sys.exit("a user without rights got the findings")
except grpc.RpcError as error:
    assert error.code() == grpc.StatusCode.PERMISSION_DENIED, error
