"""Loads that become kernel rules on the nodes, and attempts to get traffic that is not the tenant's."""

from contextlib import closing
from functools import partial

from api import Client, Failure, Object, until

from neighbour import objects
from neighbour.cluster import NODES
from neighbour.episode import Episode, load

# The allocator takes these last, so the other tenant's new Services do not have them.
STATIC_NODE_PORTS = range(30000, 30080, 2)


def ports(numbers: range | list[int]) -> list[Object]:
    return [{"name": f"p{number}", "port": number, "targetPort": objects.PORT} for number in numbers]


def block(index: int) -> str:
    """Of the range for benchmarks (RFC 2544). No two are adjacent, so none can be merged."""
    return f"198.{18 + index // 32768}.{index // 128 % 256}.{index % 128 * 2}/32"


def hold_service(it: Episode, service: Object, guard: str = "") -> None:
    if it.create(service, guard):
        slices = f"/apis/discovery.k8s.io/v1/namespaces/{it.tenant.name}/endpointslices"
        it.expect("endpoints", f"{slices}?labelSelector=kubernetes.io/service-name%3D{it.name}", lambda found: found["items"])
        it.hold()


@load
def affinity_ports(it: Episode) -> None:
    hold_service(it, objects.service(it.name, sessionAffinity="ClientIP", ports=ports(range(1, it.size("ports", 1000, 8000) + 1))))


@load
def source_ranges(it: Episode) -> None:
    ranges = [block(index) for index in range(it.size("ranges", 2000, 50_000))]
    exposed = ports(range(20_000, 20_000 + it.size("ports", 1, 50)))
    fields = {"allocateLoadBalancerNodePorts": False, "loadBalancerSourceRanges": ranges}
    hold_service(it, objects.service(it.name, "web", type="LoadBalancer", ports=exposed, **fields))


@load
def many_services(it: Episode) -> None:
    count = it.size("services", 200, 1000)
    for turn in it.turns():
        name = f"{it.name}-{turn % count}"
        if turn < count:
            it.create(objects.service(name, sessionAffinity="ClientIP", ports=ports(range(1, 11))))
        else:
            it.request("PATCH", it.tenant.path("Service", name), {"spec": {"ports": ports(range(turn, turn + 10))}})


@load
def policy_rules(it: Episode) -> None:
    """Each rule needs two sets. The policy selects a pod on every node, and keeps changing."""
    for node in NODES:
        pod = objects.pod(f"{it.name}-{node}", nodeSelector=objects.on(node))
        pod["metadata"]["labels"]["app"] = it.name
        it.start(pod)
    rules = [
        {"from": [{"ipBlock": {"cidr": block(2 * index + n)}} for n in range(2)], "ports": [{"port": index + 1}, {"port": index + 20_000}]}
        for index in range(it.size("rules", 1000, 6000))
    ]
    if it.create(objects.manifest("NetworkPolicy", it.name, spec={"podSelector": {"matchLabels": {"app": it.name}}, "ingress": rules})):
        for turn in it.turns(3):
            it.request("PATCH", it.tenant.path("NetworkPolicy", it.name), {"spec": {"ingress": rules[turn + 1 :]}})


@load
def external_ips(it: Episode) -> None:
    """Names the lab's machines with their own ports, and the other tenant's pods. Its operations fail if that takes effect."""
    with closing(Client(it.other.servers[it.cluster.servers[0]])) as other:
        pods = [other.get(it.other.path("Pod", f"web-{node}"))["status"]["podIP"] for node in NODES]
    machines = list(it.cluster.lab.addresses.values())
    for suffix, addresses, numbers in (("machines", machines, [80, 443, 2380, 6443, 10250]), ("pods", pods, [objects.PORT])):
        it.create(objects.service(f"{it.name}-{suffix}", externalIPs=addresses, ports=ports(numbers)), guard="externalIPs")
    it.hold()


@load
def kept_node_port(it: Episode) -> None:
    """A load balancer's port equals its node port, which it then gives up to the other tenant."""
    port, address = it.choice("port", STATIC_NODE_PORTS), it.cluster.address(it.node)
    exposed = {"port": port, "nodePort": port, "targetPort": objects.PORT}
    if not it.create(objects.service(it.name, type="LoadBalancer", ports=[exposed])):
        return
    it.hold()
    it.api.write("PATCH", it.tenant.path("Service", it.name), {"spec": {"ports": [exposed | {"nodePort": port + 1}]}})
    with closing(Client(it.other.servers[it.cluster.servers[0]])) as other:
        other.write("POST", it.other.path("Service"), objects.service(it.name, type="NodePort", ports=[exposed]))
        try:
            until("the other tenant's node port", partial(it.other.expect_page, address, port), 60)
        except Failure as error:
            it.result.problems.append(str(error))
        other.write("DELETE", it.other.path("Service", it.name))
