"""What may change in Services, Nodes, certificate requests and other kinds."""

from ...cluster import Json
from ..samples import BINDING, CRD_VERSION, DEVICES, NETWORKING, PORTS, RESOURCE, SAMPLES
from ..write import Write
from .story import cases, meta, patch, spec, status

BALANCED: Json = {"ports": PORTS, "type": "LoadBalancer", "externalTrafficPolicy": "Local", "loadBalancerClass": "twin.test/a"}
NAMED = {"type": "ExternalName", "externalName": "a.twin.test"}
REQUEST = SAMPLES["certificates.k8s.io/v1", "CertificateSigningRequest"][0]
APPROVED, DENIED, FAILED = ({"type": name, "status": "True"} for name in ("Approved", "Denied", "Failed"))
RESULTS = [{"request": name, "driver": "a", "pool": "a", "device": name} for name in "ab"]
ALLOCATED = status(allocation={"devices": {"results": RESULTS}})
CONSUMER = {"resource": "pods", "name": "a", "uid": "a"}
SECOND_VERSION = CRD_VERSION | {"name": "v2"}


def approval(*conditions: Json) -> Write:
    return patch("approval", status={"conditions": list(conditions)})


STORIES = {
    **cases("service", "service", {"spec": {"ports": PORTS}}, [
        spec(clusterIP="", clusterIPs=None), spec(clusterIP=""), spec(clusterIPs=None), spec(clusterIP="10.43.0.200"), spec(clusterIP="None"), spec(**NAMED),
        spec(ipFamilies=None, ipFamilyPolicy=None), spec(ipFamilies=["IPv6"]), spec(ipFamilyPolicy="PreferDualStack"), spec(ipFamilyPolicy="RequireDualStack"),
        spec(**BALANCED), spec(type="LoadBalancer", allocateLoadBalancerNodePorts=False), spec(externalIPs=["10.1.0.1"]), spec(sessionAffinity="ClientIP"),
        status(loadBalancer={"ingress": [{"ip": "10.1.0.1"}]}), status(loadBalancer=None),
    ]),
    **cases("service-balanced", "service", {"spec": BALANCED}, [
        spec(type="ClusterIP"), spec(type="NodePort"), spec(**NAMED), spec(externalTrafficPolicy="Cluster"), spec(healthCheckNodePort=30010),
        spec(healthCheckNodePort=None), spec(loadBalancerClass="twin.test/b"), spec(loadBalancerClass=None), spec(allocateLoadBalancerNodePorts=False),
        spec(type="ClusterIP", ports=[{"port": 80, "nodePort": 30010}]), spec(type="ClusterIP", loadBalancerClass="twin.test/b"),
        Write("replace", {"spec": BALANCED}), Write("replace", {"spec": BALANCED | {"ports": PORTS[::-1]}}),
        Write("replace", {"spec": BALANCED | {"allocateLoadBalancerNodePorts": False}}),
    ], (status(loadBalancer={"ingress": [{"ip": "10.1.0.1"}]}),)),
    **cases("service-headless", "service", {"spec": {"clusterIP": "None"}}, [
        spec(ipFamilies=["IPv6"], ipFamilyPolicy="SingleStack"), spec(clusterIP="", ports=PORTS), spec(type="NodePort", ports=PORTS), spec(**NAMED),
        spec(selector={"a": "a"}),
    ]),
    **cases("service-named", "service", {"spec": NAMED}, [spec(type="ClusterIP", ports=PORTS), spec(type="ClusterIP", clusterIP="None")]),
    **cases("node-new", "node", {}, [spec(podCIDR="10.1.0.0/24"), spec(podCIDRs=["10.1.0.0/24"]), spec(providerID="a"), spec(externalID="a")]),
    **cases("node", "node", {"spec": {"podCIDR": "10.1.0.0/24", "providerID": "a"}}, [
        spec(podCIDR="10.2.0.0/24"), spec(podCIDRs=["10.1.0.0/24", "fd00::/64"]), spec(podCIDR=None), spec(podCIDRs=None), spec(providerID="b"),
        spec(providerID=None), patch("status", spec={"unschedulable": True}, metadata={"labels": {"a": "a"}}),
    ]),
    **cases("secret", "secret", {"immutable": True, "data": {"a": "YQ=="}}, [
        patch(immutable=False), patch(stringData={"a": "a"}), patch(stringData={"a": "b"}), patch(type=None), patch(type="a"), meta(labels={"a": "a"}),
    ]),
    **cases("config-map", "configmap", {"immutable": True}, [patch(immutable=None), patch(data={}), patch(binaryData={"a": ""}), meta(labels={"a": "a"})]),
    **cases("quota", "resourcequota", {"spec": {"scopes": ["Terminating", "NotBestEffort"]}}, [
        spec(scopes=["NotBestEffort", "Terminating"]), spec(scopes=["Terminating"]), spec(scopes=["Terminating", "NotBestEffort", "Terminating"]),
        spec(scopeSelector={"matchExpressions": [{"scopeName": "PriorityClass", "operator": "Exists"}]}),
    ]),
    **cases("namespace", "namespace", {}, [spec(finalizers=None), meta(labels=None), status(phase="Terminating"), status(phase=None)]),
    **cases("service-cidr", "servicecidr", SAMPLES[NETWORKING, "ServiceCIDR"][0], [
        spec(cidrs=cidrs) for cidrs in (["10.1.0.0/24", "fd00::/112"], ["fd00::/112", "10.1.0.0/24"], ["10.1.0.0/24", "10.2.0.0/24"], ["10.1.0.0/23"])
    ]),
    **cases("priority-class", "priorityclass", {"value": 1}, [patch(value=2), patch(preemptionPolicy="Never"), patch(preemptionPolicy=None)]),
    **cases("role-binding", "rolebinding", BINDING, [patch(roleRef={"name": "b"}), patch(roleRef=BINDING["roleRef"]), patch(subjects=None)]),
    **cases("event", "event.events", SAMPLES["events.k8s.io/v1", "Event"][0], [
        patch(series={"count": 2, "lastObservedTime": "2021-01-01T00:00:00.000000Z"}), patch(series={"count": 1}), patch(note="a"), patch(deprecatedCount=1),
    ]),
    **cases("request", "certificatesigningrequest", REQUEST, [
        spec(signerName="twin.test/b"), status(conditions=[APPROVED]), status(conditions=[FAILED]), approval(APPROVED, DENIED), status(certificate="YQ=="),
        approval(APPROVED | {"status": "False"}), approval({"type": "Approved"}), patch("approval", status={"certificate": "YQ=="}),
    ]),
    **cases("request-approved", "certificatesigningrequest", REQUEST, [
        approval(), approval(DENIED), approval(APPROVED | {"reason": "A"}), status(conditions=[APPROVED | {"reason": "A"}]), status(conditions=[FAILED]),
    ], (approval(APPROVED),)),
    **cases("device-claim", "resourceclaim", {"spec": DEVICES}, [
        status(allocation={"devices": {"results": RESULTS[:1]}}), status(allocation=None), status(reservedFor=[CONSUMER]),
        status(allocation=None, reservedFor=[CONSUMER]), status(devices=[{"driver": "a", "pool": "a", "device": "c"}]), spec(devices={"requests": None}),
    ], (ALLOCATED,)),
    **cases("device-claim-deleted", "resourceclaim", {"metadata": {"finalizers": ["twin.test/a"]}, "spec": DEVICES}, [
        status(reservedFor=[CONSUMER]), status(allocation=None),
    ], (ALLOCATED, Write("delete", {}))),
    **cases("device-slice", "resourceslice", SAMPLES[RESOURCE, "ResourceSlice"][0], [
        spec(driver="b"), spec(pool={"name": "b"}), spec(pool={"generation": 2}), spec(allNodes=None, nodeName="a"),
    ]),
    **cases("crd", "customresourcedefinition", SAMPLES["apiextensions.k8s.io/v1", "CustomResourceDefinition"][0], [
        spec(scope="Cluster"), spec(names={"kind": "Y"}), spec(names={"singular": "y", "shortNames": ["z"]}), spec(preserveUnknownFields=True),
        spec(versions=[SECOND_VERSION]), spec(versions=[CRD_VERSION | {"storage": False}, SECOND_VERSION]),
    ]),
}
