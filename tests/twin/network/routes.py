"""Draws the Services and slices of a scenario for Services, and the connections to try."""

from collections import Counter
from dataclasses import dataclass
from random import Random

from ..cluster import Json, path
from .lab import FAMILIES, NAMESPACE, NODE, Lab, family_of
from .probes import Target
from .topology import CLIENTS, ENDPOINTS, OUTSIDE, PORTS, Place

SERVICE_PORTS = [("web", "TCP", 80), ("dns", "UDP", 53), ("dns-tcp", "TCP", 53)]
CONDITIONS: list[Json] = [
    {}, {"ready": True}, {"ready": True, "serving": True}, {"ready": True, "serving": True}, {"ready": True, "terminating": True}, {"ready": False},
    {"ready": False, "serving": True, "terminating": True}, {"ready": False, "terminating": True}, {"ready": False, "serving": False, "terminating": True},
]  # fmt: skip
SOURCE_RANGES = [[], [], [f"{OUTSIDE.ips[0]}/32", f"{OUTSIDE.ips[1]}/128"], ["192.0.2.0/28", "2001:db8:1::/64"], ["0.0.0.0/0", "::/0"], [f"{OUTSIDE.ips[0]}/32"]]


@dataclass(frozen=True)
class Probe:
    service: str
    frontend: str
    traits: tuple[str, ...]  # What rules need to know of the Service.
    target: Target

    def __str__(self) -> str:
        target = self.target
        return f"{self.frontend} from {target.client} [{' '.join(self.traits)}] {self.service} {target.protocol} {target.address} {target.port}"


class Service:
    def __init__(self, lab: Lab, number: int, random: Random, log: list[str]) -> None:
        self.lab, self.name, self.random, self.log = lab, f"s{number}", random, log
        self.families = random.sample(FAMILIES, random.choice([1, 1, 2]))
        self.ports = random.sample(SERVICE_PORTS, random.choice([1, 1, 2]))
        self.slices: list[Json] = []
        self.url = path("Service", NAMESPACE, self.name)
        outside = {"IPv4": f"203.0.113.{number}", "IPv6": f"2001:db8:e::{number}"}
        spec: Json = {
            "type": random.choice(["ClusterIP", "NodePort", "LoadBalancer", "LoadBalancer"]),
            "ports": [{"name": name, "protocol": protocol, "port": port} for name, protocol, port in self.ports],
            "ipFamilies": self.families,
            "ipFamilyPolicy": "SingleStack" if len(self.families) == 1 else "RequireDualStack",
            "externalIPs": [f"{outside[family]}1" for family in self.families if random.random() < 0.3],
        }
        is_balancer = spec["type"] == "LoadBalancer"
        if is_balancer:
            spec |= {"loadBalancerClass": "twin.test/none", "allocateLoadBalancerNodePorts": random.random() < 0.7}
        labels = {"service.kubernetes.io/service-proxy-name": "other"} if random.random() < 0.05 else {}
        self.spec = lab.create_service(self.name, spec, labels)["spec"]
        self.ingress = [{"ip": f"{outside[family]}2", "ipMode": random.choice(["VIP"] * 4 + ["Proxy"])} for family in self.families if is_balancer]
        if is_balancer:
            lab.write("PATCH", f"{self.url}/status", {"status": {"loadBalancer": {"ingress": self.ingress}}})

    def draw_policies(self) -> None:
        random = self.random
        spec: Json = {
            "internalTrafficPolicy": random.choice(["Cluster", "Cluster", "Local"]),
            "sessionAffinity": random.choice(["None"] * 4 + ["ClientIP"]),
            "trafficDistribution": random.choice([None, None, None, "PreferClose", "PreferSameZone", "PreferSameNode"]),
        }
        if self.spec["type"] != "ClusterIP" or self.spec.get("externalIPs"):
            spec["externalTrafficPolicy"] = random.choice(["Cluster", "Local"])
        if self.ingress:
            spec["loadBalancerSourceRanges"] = random.choice(SOURCE_RANGES)
        self.spec = self.lab.write("PATCH", self.url, {"spec": spec})["spec"]
        self.log.append(f"Service {self.name}: {self.spec} {self.ingress}")

    def endpoint(self, place: Place, family: str) -> Json:
        """It has the hints that the EndpointSlice controller would write, because kube-proxy reads only those."""
        endpoint: Json = {"addresses": [place.ip(family)], "conditions": self.random.choice(CONDITIONS), "nodeName": place.node, "zone": place.zone}
        if distribution := self.spec.get("trafficDistribution"):
            endpoint["hints"] = {"forZones": [{"name": place.zone}]} | ({"forNodes": [{"name": place.node}]} if distribution == "PreferSameNode" else {})
        return endpoint

    def draw_endpoints(self) -> None:
        random, slices = self.random, []
        places = [place for place in ENDPOINTS if place.node or not self.spec.get("trafficDistribution")]
        for family in self.families:
            chosen = random.sample(places, random.choice([0, 1, 2, 3, 3, 4]))
            cut = random.choice([0, 0, 1])
            for part in filter(None, (chosen[:cut], chosen[cut:])):
                ports = [{"name": name, "protocol": protocol, "port": random.choice(PORTS)} for name, protocol, _ in self.ports if random.random() < 0.9]
                slices.append({"addressType": family, "ports": ports, "endpoints": [self.endpoint(place, family) for place in part]})
        self.slices = slices
        self.lab.set_slices(self.name, slices)
        self.log.append(f"slices of {self.name}: {slices}")

    def health_checks(self) -> list[str]:
        ready = Counter(
            body["addressType"] for body in self.slices for endpoint in body["endpoints"]
            if body["ports"] and endpoint["nodeName"] == NODE and endpoint["conditions"].get("ready", True)
        )  # fmt: skip
        trait = "uneven" if len({ready[family] for family in self.families}) > 1 else ""
        port = self.spec.get("healthCheckNodePort")
        return [f"health-check [{trait}] {self.name} {family} {port}" for family in self.families if port]

    def probes(self) -> list[Probe]:
        spec = self.spec
        flags = {
            "internal-local": spec["internalTrafficPolicy"] == "Local",
            "external-local": spec.get("externalTrafficPolicy") == "Local",
            "sticky": spec["sessionAffinity"] == "ClientIP",
            "ipv4-ranges": {family_of(sources) for sources in spec.get("loadBalancerSourceRanges", [])} == {"IPv4"},
        }
        traits = tuple(name for name, is_set in flags.items() if is_set)
        addresses = [
            *(("cluster-ip", ip) for ip in spec["clusterIPs"]),
            *(("external-ip", ip) for ip in spec.get("externalIPs", [])),
            *((f"balancer-{entry['ipMode'].lower()}", entry["ip"]) for entry in self.ingress),
        ]
        frontends = [("closed-port", "TCP", spec["clusterIP"], 81)]
        for port in spec["ports"]:
            frontends += [(kind, port["protocol"], ip, port["port"]) for kind, ip in addresses]
            frontends += [("node-port", port["protocol"], family_of(ip), port["nodePort"]) for ip in spec["clusterIPs"] if "nodePort" in port]
        return [Probe(self.name, kind, traits, Target(client, protocol, address, port)) for kind, protocol, address, port in frontends for client in CLIENTS]
