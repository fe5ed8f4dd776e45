"""What all scenarios on a cluster share: priorities, a policy that refuses deletions, and a node."""

from . import kubelet
from .cluster import LABEL, PROTECTED, Cluster, path
from .scenarios.parts import PRIORITIES, SHARED


def create(cluster: Cluster) -> None:
    for value in PRIORITIES:
        cluster.create(path("PriorityClass"), {"metadata": {"name": f"twin-{value}"}, "value": value})
    rule = {"apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*"], "operations": ["DELETE"]}
    match = {"resourceRules": [rule], "objectSelector": {"matchLabels": {PROTECTED: "twin"}}}
    for plural, spec in [
        ("validatingadmissionpolicies", {"matchConstraints": match, "validations": [{"expression": "false"}]}),
        ("validatingadmissionpolicybindings", {"policyName": "twin", "validationActions": ["Deny"]}),
    ]:
        cluster.create(f"/apis/admissionregistration.k8s.io/v1/{plural}", {"metadata": {"name": "twin"}, "spec": spec})
    node = cluster.create(path("Node"), kubelet.node({"name": SHARED, "labels": {LABEL: SHARED}}, cpu=100_000) | {"apiVersion": "v1"})
    cluster.repeat(lambda: kubelet.renew_lease(cluster, node), 10)
