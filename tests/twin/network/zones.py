"""Draws the Services and slices of a DNS scenario, and the names to query. Each name has a *form*, by which rules recognize it."""

from ipaddress import ip_address
from random import Random

from ..cluster import Json
from .lab import FAMILIES, NAMESPACE, NODE, Lab

DOMAIN = "cluster.local"
OUTSIDE = "outside.test"  # The only name that the mock nameserver has.
PORTS = [("http", "TCP", 80), ("dns", "UDP", 53), ("dns-tcp", "TCP", 53), ("signal", "SCTP", 9)]
ALIASES = {
    "alias-outside": [OUTSIDE, f"{OUTSIDE}."],
    "alias-inside": [f"kubernetes.default.svc.{DOMAIN}"],
    "alias-dangling": [f"none.default.svc.{DOMAIN}", "none.test"],
    "alias-address": ["192.0.2.7"],
}
CONDITIONS: list[Json] = [{}, {"ready": True}, {"ready": True}, {"ready": False}, {"ready": False, "serving": True, "terminating": True}]


def dashed(ip: str) -> str:
    return ip.replace(".", "-").replace(":", "-")


def fixed_names(lab: Lab) -> dict[str, str]:
    below = {
        "svc": "parent", "pod": "parent", f"{NAMESPACE}.svc": "parent", f"{NAMESPACE}.pod": "parent", "dns": "nameserver-parent", "ns.dns": "nameserver",
        "empty.svc": "empty-namespace", "none.svc": "missing", "none.pod": "missing-namespace", "10-42-7-7.none.pod": "missing-namespace",
        f"10-42-7-7.{NAMESPACE}.pod": "pod", "10-42-7-7.empty.pod": "pod", f"fd00-42--7.{NAMESPACE}.pod": "pod", f"10-42-7.{NAMESPACE}.pod": "missing",
        f"300-42-7-7.{NAMESPACE}.pod": "missing", "dns-version": "version", "other": "missing", f"none.{NAMESPACE}.svc": "missing",
        "kubernetes.default.svc": "service", "_https._tcp.kubernetes.default.svc": "port", "kube-dns.kube-system.svc": "service",
        f"{OUTSIDE}.{NAMESPACE}.svc": "missing", f"{OUTSIDE}.svc": "missing", OUTSIDE: "missing", f"kubernetes.default.svc.{DOMAIN}.{NAMESPACE}.svc": "missing",
    }  # fmt: skip
    names = {f"{name}.{DOMAIN}": form for name, form in below.items()}
    names |= {ip_address(ip).reverse_pointer: "reverse" for ip in [*lab.node.addresses.values(), "192.0.2.99", "2001:db8::99"]}
    return names | {DOMAIN: "apex", NODE: "node", OUTSIDE: "outside", "none.test": "outside"}


class Service:
    def __init__(self, lab: Lab, name: str, random: Random, log: list[str]) -> None:
        self.lab, self.name, self.random, self.log = lab, name, random, log
        self.form = random.choice(["service"] * 4 + ["headless"] * 5 + list(ALIASES))
        self.families = random.sample(FAMILIES, random.choice([1, 1, 2]))
        self.ports = random.sample(PORTS, random.randint(self.form == "service", 3))
        if len(self.ports) == 1 and random.random() < 0.5:
            self.ports = [("", *self.ports[0][1:])]
        spec: Json = {"ports": [{"name": name, "protocol": protocol, "port": port} for name, protocol, port in self.ports]}
        if self.form in ALIASES:
            spec |= {"type": "ExternalName", "externalName": random.choice(ALIASES[self.form])}
        else:
            spec |= {"ipFamilies": self.families, "ipFamilyPolicy": "SingleStack" if len(self.families) == 1 else "RequireDualStack"}
            spec |= {"clusterIP": "None"} if self.form == "headless" else {"type": random.choice(["ClusterIP", "NodePort"])}
        self.spec = lab.create_service(name, spec)["spec"]
        self.slices: list[Json] = []
        log.append(f"Service {name}: {self.spec}")

    def draw_address(self, family: str) -> str:
        """The ranges are small, so that Services share endpoints."""
        number = self.random.randint(1, 60)
        return f"10.42.200.{number}" if family == "IPv4" else self.random.choice([f"fd00:42:0:c8::{number}"] * 9 + [f"2001:db8:{number}::"])

    def draw_endpoint(self, family: str) -> Json:
        addresses = [self.draw_address(family) for _ in range(self.random.choice([1] * 9 + [2]))]
        hostname = {"hostname": f"member-{self.random.randint(0, 3)}"} if self.random.random() < 0.4 else {}
        return {"addresses": sorted(set(addresses)), "conditions": self.random.choice(CONDITIONS), **hostname}

    def draw_endpoints(self) -> None:
        random = self.random
        self.slices = [
            {
                "addressType": family,
                # A named target port can have another number on each pod, or be missing.
                "ports": [{"name": name, "protocol": protocol, "port": port + random.choice([0, 8000])} for name, protocol, port in self.ports if random.random() < 0.9],
                "endpoints": [self.draw_endpoint(family) for _ in range(random.choice([0, 1, 2, 2, 3, 3, 4, 4, 5, 40]))],
            }
            for family in self.families
            for _ in range(random.choice([0, 1, 1, 1, 2]))
            if self.form not in ALIASES
        ]
        self.lab.set_slices(self.name, self.slices)
        self.log.append(f"slices of {self.name}: {self.slices}")

    def names(self) -> dict[str, str]:
        own = f"{self.name}.{NAMESPACE}.svc.{DOMAIN}"
        below = "below-alias" if self.form in ALIASES else ""
        names = {own: self.form, f"none.{own}": below or "missing", f"_tcp.{own}": below or "missing", f"a._http._tcp.{own}": "missing"}
        for name, protocol, _ in [*PORTS[:3], ("http", "UDP", 0), ("signal", "SCTP", 0)]:
            names[f"_{name}._{protocol.lower()}.{own}"] = below or "port"
        names[f"http.tcp.{own}"] = below or "port"
        ips = [ip for ip in self.spec.get("clusterIPs", []) if ip != "None"]
        for endpoint in (endpoint for body in self.slices for endpoint in body["endpoints"][:3]):
            ips.append(ip := endpoint["addresses"][-1])
            labels = {dashed(ip): "hyphen-endpoint", f"{dashed(ip)}0": "zero-endpoint"} if ip.endswith(":") else {dashed(ip): "endpoint"}
            labels[endpoint.get("hostname", "member-0")] = "endpoint"
            names |= {f"{label}.{own}": form for label, form in labels.items()}
        return names | {ip_address(ip).reverse_pointer: "reverse" for ip in ips}
