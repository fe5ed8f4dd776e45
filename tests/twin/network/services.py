"""Tries the same connections through Caravel's node and through kube-proxy, which runs on a second host under that node's name."""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from random import Random

from ..planes import run
from . import probes, routes
from .lab import FAMILIES, NODE, Lab
from .probes import Target
from .scenario import Observation, Play, Result, wait_until
from .topology import ENDPOINTS, Side

# The connections to each target, by attempt. The last misses one of four endpoints once in 10^10 times.
ROUNDS = [12, 40, 85]
PODS = {"ip": "10.42.0.0/16", "ip6": "fd00:42::/56"}
SYSCTLS = ["tcp_timeout_close_wait", "tcp_timeout_established", "tcp_be_liberal", "udp_timeout", "udp_timeout_stream"]


def describe(probe: routes.Probe, outcomes: set[str]) -> Observation:
    if "sticky" in probe.traits and len(outcomes) == 1 and not outcomes & {probes.REFUSED, probes.DROPPED}:
        return {"reaches": "one endpoint"}
    return {"reaches": ", ".join(sorted(outcomes))}


def observe(sides: list[Side], subjects: Sequence[routes.Probe], attempt: int) -> list[list[Observation]]:
    targets = [probe.target for probe in subjects]
    return [list(map(describe, subjects, probes.sample(side, targets, ROUNDS[attempt]))) for side in sides]


def check_health(sides: list[Side], subjects: Sequence[str], _attempt: int) -> list[list[Observation]]:
    def check(side: Side, subject: str) -> Observation:
        *_, family, port = subject.split()
        head, _, body = probes.health(side, family, int(port)).partition("\n\n")
        headers = dict(line.lower().split(": ", 1) for line in head.splitlines()[1:])
        return {"status": head[9:12], "body": json.dumps(json.loads(body or "{}"), sort_keys=True), "weight": headers.get("x-load-balancing-endpoint-weight", "")}

    return [[check(side, subject) for subject in subjects] for side in sides]


def read_sysctls(sides: list[Side], subjects: Sequence[str], _attempt: int) -> list[list[Observation]]:
    return [[{"value": side.host.namespace.sysctl(f"netfilter/{name}")} for name in subjects] for side in sides]


def synchronize(lab: Lab, sides: list[Side]) -> None:
    marker = lab.mark({family: ENDPOINTS[2].ip(family) for family in FAMILIES})
    targets = [Target("outside", "TCP", ip, 80) for ip in marker["spec"]["clusterIPs"]]

    def is_served(side: Side) -> bool:
        return all(outcomes == {f"{ENDPOINTS[2].name}:8080 from node"} for outcomes in probes.sample(side, targets, 1))

    for side in sides:
        wait_until("the marker's rules", partial(is_served, side))


def play(lab: Lab, sides: list[Side], random: Random) -> Result:
    result = Result()
    lab.clear()
    services = [routes.Service(lab, number, random, result.log) for number in range(1, 9)]
    for _step in range(2):
        for service in services:
            service.draw_policies()
            service.draw_endpoints()
        synchronize(lab, sides)
        result.compare([probe for service in services for probe in service.probes()], partial(observe, sides))
        result.compare([check for service in services for check in service.health_checks()], partial(check_health, sides))
    result.compare([f"nf_conntrack_{name}" for name in SYSCTLS], partial(read_sysctls, sides))
    return result


@contextmanager
def start(lab: Lab) -> Iterator[Play]:
    sides = [Side(lab.node), Side(lab.spare)]
    with lab.spare.namespace.entered():
        for family, pods in PODS.items():  # This rule is the CNI plugin's part.
            rule = f"{family} saddr {pods} {family} daddr != {pods} fib saddr type != local masquerade"
            run("nft", f"table {family} plugin {{ chain egress {{ type nat hook postrouting priority 110; {rule}; }}; }}")
    flags = [
        f"--kubeconfig={lab.kubeconfig}", f"--hostname-override={NODE}", "--proxy-mode=nftables", f"--cluster-cidr={','.join(PODS.values())}",
        "--nodeport-addresses=0.0.0.0/0,::/0", "--oom-score-adj=0",
        "--conntrack-max-per-core=0",  # This setting belongs to the whole machine.
    ]  # fmt: skip
    with lab.program(lab.spare, "kube-proxy", *flags):
        yield partial(play, lab, sides)
