"""Sends the same queries to the node's DNS server and to CoreDNS, which both forward to a mock nameserver."""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_network
from random import Random

from ..cluster import path
from . import wire, zones
from .lab import NAMESPACE, NODE, Lab
from .scenario import Observation, Play, Result, wait_until
from .zones import DOMAIN, OUTSIDE

CLUSTER_DNS = ("10.43.0.10", 53)
COREDNS_PORT, MOCK_PORT = 5353, 5354
MAX_GLUE = 32
USUAL_TYPES = ["A", "AAAA", "SRV", "PTR"]
Servers = list[tuple[str, int]]


@dataclass(frozen=True)
class Query:
    form: str
    name: str
    type: str
    transport: str

    def __str__(self) -> str:
        return f"{self.form} {self.type} {self.name} ({self.transport})"


def corefile(lab: Lab, address: str) -> str:
    """Like that of k3s, but without a cache."""
    hosts = "\n".join(f"{ip} {NODE}" for ip in lab.node.addresses.values())
    return f"""
        .:{COREDNS_PORT} {{
            kubernetes {DOMAIN} in-addr.arpa ip6.arpa {{
                kubeconfig {lab.kubeconfig} twin
                pods insecure
                fallthrough in-addr.arpa ip6.arpa
            }}
            hosts /dev/null {{
                {hosts}
                ttl 5
                fallthrough
            }}
            forward . {address}:{MOCK_PORT}
        }}
        .:{MOCK_PORT} {{
            bind {address}
            template IN A {OUTSIDE} {{
                answer "{{{{ .Name }}}} 30 IN A 192.0.2.80"
            }}
            template ANY ANY {OUTSIDE}
            template ANY ANY . {{
                rcode NXDOMAIN
            }}
        }}
    """


def describe(response: wire.Response, query: Query, is_coredns: bool) -> Observation:
    def show(records: list[wire.Record]) -> list[str]:
        lines = (f"{record.name} {record.type} {record.data}".replace(f".{NAMESPACE}.svc.{DOMAIN}", "") for record in records)
        # Later releases of CoreDNS end such a label with 0. A rule for it would hide the rest of a large answer.
        return sorted(line.replace("--.", "--0.") if is_coredns else line for line in lines)

    # A datagram may have no room for glue. Other queries compare the targets' addresses.
    glue = " ".join(sorted({line.split()[0] for line in show(response.additionals) if query.transport == "tcp"}))
    is_large = len(response.answers) > MAX_GLUE
    weights = sorted({record.weight for record in response.answers if record.type == "SRV"})
    return {
        "answer": ", ".join([response.code, *show(response.answers), *(f"authority {record.type}" for record in response.authorities)]),
        "glue": "" if is_large else glue,
        "glue of many": glue if is_large else "",
        "ttl": " ".join(sorted({str(record.ttl) for record in response.answers + response.authorities if record.name != OUTSIDE})),
        "weight": " ".join(map(str, weights)),
    }


def observe(lab: Lab, servers: Servers, queries: Sequence[Query], _attempt: int) -> list[list[Observation]]:
    with lab.node.namespace.entered():
        sides = [[describe(wire.query(server, query.name, query.type, query.transport), query, server != CLUSTER_DNS) for query in queries] for server in servers]
    for ours, theirs in zip(*sides, strict=True):
        if ours["answer"] != theirs["answer"]:  # The other aspects follow from the answer.
            ours.update({aspect: value for aspect, value in theirs.items() if aspect != "answer"})
    return sides


def resolves(lab: Lab, servers: Servers, name: str) -> bool:
    try:
        with lab.node.namespace.entered():
            return all(wire.query(server, name, "A", "udp").answers for server in servers)
    except ConnectionRefusedError:
        return False


def play(lab: Lab, servers: Servers, random: Random) -> Result:
    result = Result()
    lab.clear()
    services = [zones.Service(lab, f"s{index}", random, result.log) for index in range(8)]
    names = zones.fixed_names(lab)
    for _step in range(2):
        for service in services:
            service.draw_endpoints()
            names |= service.names()  # Those of the first step must have disappeared in the second.
        marker = lab.mark({"IPv4": "10.42.250.1"})["metadata"]["name"]
        wait_until("the marker's name", partial(resolves, lab, servers, f"marker.{marker}.{NAMESPACE}.svc.{DOMAIN}"))
        queries = [
            Query(form, name.upper() if random.random() < 0.1 else name, kind, random.choice(["udp", "edns", "tcp"]))
            for name, form in names.items()
            for kind in (wire.TYPES if random.random() < 0.1 else [*USUAL_TYPES, random.choice(list(wire.TYPES))])
        ]
        result.compare(queries, partial(observe, lab, servers))
    return result


@contextmanager
def start(lab: Lab) -> Iterator[Play]:
    address = str(ip_network(lab.write("GET", path("Node", name=NODE))["spec"]["podCIDR"])[1])
    settings = {"upstreamNameservers": json.dumps([f"{address}:{MOCK_PORT}"])}
    lab.write("POST", path("ConfigMap", "kube-system"), {"metadata": {"name": "kube-dns"}, "data": settings})
    (lab.work / "Corefile").write_text(corefile(lab, address))
    servers = [CLUSTER_DNS, (address, COREDNS_PORT)]
    with lab.program(lab.node, "coredns", "-conf", lab.work / "Corefile"):
        wait_until("CoreDNS", partial(resolves, lab, servers[1:], OUTSIDE))
        wait_until("the mock nameserver's answer", partial(resolves, lab, servers, OUTSIDE))
        yield partial(play, lab, servers)
