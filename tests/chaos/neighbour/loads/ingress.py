"""Loads on the Ingress proxy, and attempts to get the other tenant's hosts."""

from contextlib import closing
from functools import partial

from api import Client, Failure, until

from neighbour import objects
from neighbour.cluster import NODES
from neighbour.episode import Episode, load
from neighbour.sockets import flood, http2_gets, record_responses, record_streams

# The proxy's limit for one connection.
STREAMS = 128


def proxy(it: Episode) -> str:
    return f"{it.cluster.address(it.node)}:80"


def get(host: str, path: str) -> bytes:
    return f"GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode()


@load
def ingress_rules(it: Episode) -> None:
    rules, accepted = it.size("rules", 1000, 8000), []
    for name in [f"{it.name}-{index}" for index in range(it.size("ingresses", 3, 10))]:
        if it.create(objects.ingress(name, [objects.rule(f"h{index}.{name}.test") for index in range(rules)])):
            accepted.append(name)
    if accepted:
        for turn in it.turns(2):
            it.request("PATCH", it.tenant.path("Ingress", accepted[0]), {"metadata": {"annotations": {"turn": str(turn)}}})


@load
def foreign_hosts(it: Episode) -> None:
    """An Ingress that is older than the other tenant's is edited to name its host, a wildcard above it, and every host."""
    host = f"{it.name}.{it.other.name}.test"
    checks = [partial(it.other.expect_page, it.cluster.address(node), host=host) for node in NODES]
    it.prepare(objects.ingress(it.name, [objects.rule(f"{it.name}.{it.tenant.name}.test")]))
    with closing(Client(it.other.servers[it.cluster.servers[0]])) as other:
        other.write("POST", it.other.path("Ingress"), objects.ingress(it.name, [objects.rule(host)]))
        try:
            for check in checks:
                until(host, check, 60)
            rules = [objects.rule(name) for name in (host, it.other.host, f"*.{it.other.name}.test", "")]
            it.request("PATCH", it.tenant.path("Ingress", it.name), {"spec": {"rules": rules}})
            for turn in it.turns(0.5):
                checks[turn % len(checks)]()
        except Failure as error:
            it.result.problems.append(str(error))
        finally:
            other.write("DELETE", it.other.path("Ingress", it.name))


@load
def unread_backend_streams(it: Episode) -> None:
    """An anonymous client fills the proxy's HTTP/2 connections to the other tenant's backend."""
    requests = http2_gets(STREAMS, "http", it.other.h2c_host, "/large", {})
    record_streams(it, flood(it, it.size("connections", 2, 16), requests, proxy(it)), STREAMS)
    it.hold()


@load
def unread_proxy_responses(it: Episode) -> None:
    requests = http2_gets(STREAMS, "http", it.tenant.h2c_host, "/large", {})
    record_streams(it, flood(it, it.size("http2", 10, 60), requests, proxy(it)), STREAMS)
    record_responses(it, flood(it, it.size("http1", 50, 200), get(it.tenant.host, "/large"), proxy(it)))
    it.hold()


@load
def proxy_connections(it: Episode) -> None:
    head = get(it.tenant.host, "/" + "x" * it.size("bytes", 10, 30_000))[:-4]
    record_responses(it, flood(it, it.size("connections", 2000, 18_000), head, proxy(it)), unfinished=True)
    it.hold()


@load
def access_log(it: Episode) -> None:
    """Each request writes its long path into the node's log."""
    host, address = f"{it.name}.{it.tenant.name}.test", it.cluster.address(it.node)
    ingress = objects.ingress(it.name, [objects.rule(host)])
    ingress["metadata"]["annotations"] = {"ingress.caravel.io/access-log": "true"}
    it.prepare(ingress)
    until(host, partial(it.tenant.expect_page, address, host=host))
    # nginx accepts a request line of 8 KiB.
    request = get(host, "/?" + "x" * it.size("bytes", 1000, 8000))
    for _ in it.turns(0.05):
        with it.held:
            record_responses(it, flood(it, 10, request, proxy(it)))
