"""Gives a host the same neighbours on each side: two local pods, the pods of other nodes, and a client outside the cluster.

Each is a network namespace behind a veth pair. All but the outside client listen on every port of PORTS, by TCP and UDP.
"""

import socket
from dataclasses import dataclass

from .lab import FAMILIES, NODE, ZONE, Host, family_of
from .namespaces import Namespace

PORTS = [8080, 8081]
GATEWAY = ["198.51.100.1", "2001:db8:ff::1"]
UNTRANSLATED = ["10.43.0.0/16", "fd00:43::/112", "203.0.113.0/24", "2001:db8:e::/64"]
DOMAINS = {"IPv4": socket.AF_INET, "IPv6": socket.AF_INET6}


@dataclass(frozen=True)
class Place:
    name: str
    link: str
    ips: tuple[str, str]
    node: str | None = None
    zone: str | None = None

    def ip(self, family: str) -> str:
        return self.ips[FAMILIES.index(family)]


ENDPOINTS = [
    Place("local-1", "local-1", ("10.42.200.2", "fd00:42:0:c8::2"), NODE, ZONE),
    Place("local-2", "local-2", ("10.42.200.3", "fd00:42:0:c8::3"), NODE, ZONE),
    Place("same-zone", "remote", ("10.42.201.2", "fd00:42:0:c9::2"), "near", ZONE),
    Place("other-zone", "remote", ("10.42.202.2", "fd00:42:0:ca::2"), "far", "there"),
    Place("external", "remote", ("198.51.100.20", "2001:db8:ff::20")),
]
OUTSIDE = Place("outside", "outside", ("198.51.100.30", "2001:db8:ff::30"))
CLIENTS = ["local-1", "outside", "node"]


class Side:
    def __init__(self, host: Host) -> None:
        self.host = host
        self.namespaces = {"node": host.namespace}
        self.servers: dict[socket.socket, str] = {}
        # Refusals are ICMP errors, whose rate the kernel limits.
        for name, value in {"ipv4/ip_forward": "1", "ipv6/conf/all/forwarding": "1", "ipv4/icmp_ratemask": "0", "ipv6/icmp/ratemask": "", "ipv6/conf/default/accept_dad": "0"}.items():
            host.namespace.sysctl(name, value)
        for place in [*ENDPOINTS, OUTSIDE]:
            namespace = self.namespaces.get(place.link) or self.connect(place.link)
            for family, ip in zip(FAMILIES, place.ips, strict=True):
                namespace.ip(f"address add {ip} dev eth0")
                host.namespace.ip(f"route add {ip} dev {place.link}")
                if place != OUTSIDE:
                    self.listen(namespace, place.name, family, ip)
        # What no rule translates goes to a neighbour that drops it, and so never leaves the host's own namespaces.
        host.namespace.ip(*(f"route add {network} via {OUTSIDE.ip(family_of(network))} dev {OUTSIDE.link} onlink metric 1" for network in UNTRANSLATED))
        for name, namespace in self.namespaces.items():
            if name != "node":
                namespace.ip(*(f"route add {target}" for ip in GATEWAY for target in (f"{ip} dev eth0", f"default via {ip}")))

    def connect(self, link: str) -> Namespace:
        namespace = self.namespaces[link] = Namespace.create()
        for name in ("ipv4/ip_forward", "ipv6/conf/default/accept_dad"):
            namespace.sysctl(name, "0")
        self.host.namespace.ip(f"link add {link} up type veth peer name eth0 netns {namespace.path}", *(f"address add {ip} dev {link}" for ip in GATEWAY))
        namespace.ip("link set lo up", "link set eth0 up")
        return namespace

    def listen(self, namespace: Namespace, name: str, family: str, ip: str) -> None:
        with namespace.entered():
            for port in PORTS:
                for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                    server = socket.socket(DOMAINS[family], kind | socket.SOCK_NONBLOCK)
                    server.bind((ip, port))
                    if kind == socket.SOCK_STREAM:
                        server.listen(1024)
                    self.servers[server] = f"{name}:{port}"
