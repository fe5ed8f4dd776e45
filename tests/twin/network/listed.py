"""The differences that docs/reference/network.md explains. Run as a program, it checks that both have the same names."""

import re
import sys
from pathlib import Path

MANUAL = Path(__file__).parents[3] / "docs/reference/network.md"
NO_NAME, NO_DATA = "NXDOMAIN, authority SOA", "NOERROR, authority SOA"
# This is removed from the original's answer, which must then equal Caravel's.
DASHED_POINTER = re.compile(r", \S+ PTR (\d+(-\d+){3}|fd00-[0-9a-f-]+)\.[^,]+")

# Each pattern is for the whole of `subject aspect: caravel <> original`.
RULES = [
    ("missing-name", rf"\S+ (SOA|TXT) .* answer: NXDOMAIN(, authority SOA)? <> {NO_DATA}"),
    ("namespace-names", rf"empty-namespace .* answer: {NO_NAME} <> {NO_DATA}"),
    ("namespace-names", rf"missing-namespace .* answer: NOERROR, .* <> {NO_NAME}"),
    ("other-types", rf"(reverse (?!PTR )|version (?!TXT )|nameserver (?!A )).* answer: {NO_DATA} <> NXDOMAIN(, authority SOA)?"),
    ("other-types", rf"(node|reverse) .* answer: {NO_DATA} <> NOERROR"),
    ("alias-target", r"alias-dangling A+ .* answer: NXDOMAIN, \w+ CNAME [^,]+(, authority SOA)? <> NOERROR, (authority SOA|\w+ CNAME [^,]+)"),
    ("alias-target", rf"alias-inside AAAA .* answer: NOERROR, \w+ CNAME [^,]+, authority SOA <> {NO_DATA}"),
    ("srv-details", r"\S+ SRV .* weight: 100 <> \d+"),
    ("srv-details", r"\S+ SRV .* glue of many: - <> .*"),
    ("srv-details", r"(pod|missing-namespace) SRV .* answer: NOERROR, authority SOA <> NOERROR, \S+ SRV 0 0 \S+"),
    ("reverse-hostname", r"reverse PTR .* answer: (NOERROR, \S+ PTR .*) <> \1"),
    ("version-ttl", r"version TXT .* ttl: 5 <> 28800"),
    ("old-coredns", rf"below-alias .* answer: {NO_NAME} <> NOERROR, .*"),
    ("old-coredns", rf"hyphen-endpoint .* answer: {NO_NAME} <> NOERROR, .*"),
    ("old-coredns", rf"zero-endpoint .* answer: NOERROR, .* <> ({NO_NAME}|{NO_DATA})"),
    ("nameserver-case", rf"apex NS CLUSTER.LOCAL .* answer: NOERROR, \S+ NS kube-dns.kube-system.svc.cluster.local <> {NO_DATA}"),
    ("nameserver-case", rf"nameserver A NS.DNS.* answer: NOERROR, \S+ A 10.43.0.10 <> {NO_NAME}"),
    ("health-check-family", r"health-check \[uneven\] .*"),
    ("no-local-endpoint", r"cluster-ip from \S+ \[internal-local.* reaches: refused <> dropped"),
    ("no-local-endpoint", r"(node-port|external-ip|balancer-vip) from outside \[.*external-local.* reaches: refused <> dropped"),
    ("source-range-family", r"balancer-vip from .*ipv4-ranges\] \w+ \w+ \S+:\S+ \d+ reaches: dropped <> .*"),
    ("conntrack-settings", r"nf_conntrack_tcp_timeout_established value: 432000 <> 86400|nf_conntrack_tcp_be_liberal value: 1 <> 0"),
]


def explain(difference: str) -> str | None:
    ours, separator, original = difference.partition(" <> ")
    difference = ours + separator + DASHED_POINTER.sub("", original)
    return next((name for name, pattern in RULES if re.fullmatch(pattern, difference)), None)


def check_manual() -> None:
    section = MANUAL.read_text().partition("## Differences from CoreDNS and kube-proxy")[2]
    if unpaired := set(re.findall(r"^\| `([a-z-]+)` \|", section, re.MULTILINE)) ^ {name for name, _ in RULES}:
        sys.exit(f"only one of {MANUAL} and {__file__} has: {', '.join(sorted(unpaired))}")


if __name__ == "__main__":
    check_manual()
