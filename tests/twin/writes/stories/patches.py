"""Patches and allocations that fail in unusual ways."""

from ..pod_samples import PLAIN
from ..samples import PORTS, REQUEST
from ..write import Write
from .story import Story, cases, meta, patch, spec

SIGNING = {"request": REQUEST, "signerName": "twin.test/a", "usages": ["client auth"]}
BALANCER = {"type": "LoadBalancer", "ports": [PORTS[0] | {"nodePort": 30010}, PORTS[1]]}
HEADLESS = {"clusterIP": "None", "ports": PORTS}
STORIES: dict[str, Story] = {
    **cases("strategic-pod", "pod", {"spec": PLAIN}, [
        spec(containers=[{"image": "a"}]), spec(containers=[{"name": None}]),
        patch(spec={"containers": [{"name": "a"}], "$setElementOrder/containers": [{"name": "b"}]}),
        patch(metadata={"finalizers": [], "$setElementOrder/finalizers": [], "$deleteFromPrimitiveList/finalizers": ["a"]}),
        meta(ownerReferences=[{"name": "a"}]), meta(ownerReferences=[]),
    ]),
    **cases("strategic-revision", "controllerrevision", {"revision": 1, "data": {"a": [2, 1], "b": {"c": "d"}}}, [
        patch(data={"a": [1]}), patch(data={"b": {"c": "e"}}), patch(data={"b": {"c": "d"}}), patch(data={"a": [2, 1]}),
    ]),
    **cases("strategic-signing", "certificatesigningrequest", {"spec": SIGNING}, [spec(extra={"authentication.kubernetes.io/credential-id": ["a"]})]),
    **cases("node-port", "service", {"spec": BALANCER}, [
        spec(ports=[PORTS[1] | {"nodePort": 30010}]), spec(externalTrafficPolicy="Local", healthCheckNodePort=30010),
        Write("create", {"spec": BALANCER}), spec(type="ClusterIP"), spec(allocateLoadBalancerNodePorts=False),
        Write("replace", {"spec": {"type": "LoadBalancer", "ports": PORTS, "allocateLoadBalancerNodePorts": False}}),
        spec(type="ExternalName", externalName="a"), spec(type="ClusterIP", ports=[PORTS[1] | {"nodePort": 30011}]),
    ]),
    **cases("headless", "service", {"spec": HEADLESS}, [
        spec(ipFamilies=["IPv6"]), spec(ipFamilyPolicy="SingleStack"), spec(ipFamilyPolicy="PreferDualStack"), spec(ipFamilyPolicy=None),
        spec(ipFamilyPolicy="SingleStack", ipFamilies=["IPv6", "IPv4"]), spec(ipFamilyPolicy="SingleStack", ipFamilies=None),
        spec(clusterIPs=None), spec(clusterIP=None), spec(clusterIPs=["10.43.0.200"]), spec(clusterIPs=["None", "10.43.0.200"]), spec(type="NodePort"),
    ]),
    **cases("single-headless", "service", {"spec": HEADLESS | {"ipFamilyPolicy": "SingleStack"}}, [
        spec(ipFamilies=["IPv6"]), spec(ipFamilies=["IPv4", "IPv6"]), spec(ipFamilyPolicy="PreferDualStack"), spec(ipFamilyPolicy="RequireDualStack"),
        spec(selector={"a": "a"}),
    ]),
}
