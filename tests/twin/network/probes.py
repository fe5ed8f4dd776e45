"""Connects through one side's rules, and notes which endpoints answer, and which source address they see."""

import errno
import selectors
import socket
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from .lab import family_of
from .topology import DOMAINS, ENDPOINTS, OUTSIDE, Side

QUIET_SECONDS = 0.25  # Packets cross a veth pair during the call that sends them, so a busy machine does not delay them.
SOURCES = {ip: place.name for place in [*ENDPOINTS, OUTSIDE] for ip in place.ips}
REFUSED, DROPPED = "refused", "dropped"


@dataclass(frozen=True)
class Target:
    client: str
    protocol: str
    address: str  # An IP, or an IP family for the host's own address.
    port: int


def dial(side: Side, target: Target) -> socket.socket:
    ip = side.host.addresses.get(target.address, target.address)
    client = socket.socket(DOMAINS[family_of(ip)], (socket.SOCK_STREAM if target.protocol == "TCP" else socket.SOCK_DGRAM) | socket.SOCK_NONBLOCK)
    with suppress(BlockingIOError):
        client.connect((ip, target.port))
    return client


def respond(server: socket.socket, name: str) -> None:
    def answer(peer: tuple[str, int]) -> bytes:
        return f"{name} from {SOURCES.get(peer[0], 'node')}".encode()

    with suppress(OSError):
        if server.type == socket.SOCK_STREAM:
            connection, peer = server.accept()
            with connection:
                connection.send(answer(peer))
        else:
            _, peer = server.recvfrom(1)
            server.sendto(answer(peer), peer)


def exchange(side: Side, clients: Sequence[socket.socket]) -> list[str]:
    """Serves until each client has an outcome, or nothing happens any more."""
    outcomes: dict[socket.socket, str] = {}
    with selectors.EpollSelector() as selector:
        by_number = {each.fileno(): each for each in [*side.servers, *clients]}
        for number in by_number:
            selector.register(number, selectors.EVENT_READ)
        for client in clients:
            if client.type == socket.SOCK_DGRAM:
                with suppress(PermissionError):  # A rule of the client's own host has refused or dropped the packet.
                    client.send(b"?")
        while len(outcomes) < len(clients) and (events := selector.select(QUIET_SECONDS)):
            for ready in (by_number[key.fd] for key, _ in events):
                if ready in side.servers:
                    respond(ready, side.servers[ready])
                    continue
                selector.unregister(ready.fileno())
                try:
                    outcomes[ready] = ready.recv(100).decode()
                except BlockingIOError:
                    outcomes[ready] = ""
                except OSError as error:
                    outcomes[ready] = REFUSED if error.errno == errno.ECONNREFUSED else str(error)
    # An ICMP error that arrives during connect() is only noted, until the SYN is sent again.
    return [outcomes.get(client) or (REFUSED if client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == errno.ECONNREFUSED else DROPPED) for client in clients]


def sample(side: Side, targets: Sequence[Target], rounds: int) -> list[set[str]]:
    """Returns the outcomes of each target. One that has been refused or dropped is not tried again."""
    found: list[set[str]] = [set() for _ in targets]
    for _ in range(rounds):
        clients: dict[int, socket.socket] = {}
        for name, namespace in side.namespaces.items():
            with namespace.entered():
                clients |= {index: dial(side, target) for index, target in enumerate(targets) if target.client == name and not found[index] & {REFUSED, DROPPED}}
        for (index, client), outcome in zip(clients.items(), exchange(side, list(clients.values())), strict=True):
            found[index].add(outcome)
            client.close()
    return found


def health(side: Side, family: str, port: int) -> str:
    """Returns the status and the body of a health check."""
    try:
        with side.namespaces["outside"].entered(), socket.create_connection((side.host.addresses[family], port), 10) as connection:
            connection.sendall(b"GET /healthz HTTP/1.0\r\n\r\n")
            with connection.makefile() as stream:
                return stream.read()
    except ConnectionRefusedError:
        return ""
