"""What happens to the cluster. An event only moves clocks, switches power or runs an administrator's planned command.

It is a generator. Each `yield` lets one step of time pass, after which everything that is on is checked.
"""

import random
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial

from api import Client
from lab import SERVERS

from years import checks
from years.checks import check_all, doctor_names, eventually, require
from years.clocks import DAY, HOUR, YEAR
from years.cluster import AWAY_NODE, HOSTS, NODES, Cluster
from years.workload import JOBS, short_pod

Story = Callable[[Cluster, random.Random], Iterator[None]]


@dataclass(frozen=True)
class Event:
    story: Story
    # Simulated days for which it keeps yielding, at least.
    days: int
    # It cuts the power of a node, so requests to the Service may fail.
    disrupts: bool


EVENTS: dict[str, Event] = {}


def event(*, days: int = 1, disrupts: bool = False) -> Callable[[Story], Story]:
    def register(story: Story) -> Story:
        EVENTS[story.__name__] = Event(story, days, disrupts)
        return story

    return register


def log_size(cluster: Cluster, host: str) -> int:
    return (cluster.lab.dir / "logs" / f"{host}.log").stat().st_size


def follower(cluster: Cluster, rng: random.Random) -> str:
    return rng.choice(sorted(set(SERVERS) - {cluster.leader()}))


def with_wrong_clocks(cluster: Cluster, *, cut_off: str = "") -> None:
    """Checks the cluster and `doctor`, and then lets a time service correct the clocks."""
    for host in cluster.clocks.errors:
        doctor_names(cluster, host, "clock")
    check_all(cluster, without=cut_off)
    cluster.clocks.correct()


def stays_off(cluster: Cluster, host: str, days: int) -> Iterator[None]:
    until = cluster.clocks.offset + days * DAY
    cluster.power_off(host)
    doctor_names(cluster, host, "does not")
    while cluster.clocks.offset < until:
        yield


@event(disrupts=True)
def node_reboots(cluster: Cluster, rng: random.Random) -> Iterator[None]:
    node = rng.choice(NODES)
    cluster.power_off(node)
    cluster.power_on(node)
    yield


@event()
def leader_reboots(cluster: Cluster, _: random.Random) -> Iterator[None]:
    leader = cluster.leader()
    cluster.power_off(leader)
    cluster.power_on(leader)
    yield


@event(disrupts=True)
def power_cut(cluster: Cluster, rng: random.Random) -> Iterator[None]:
    for host in HOSTS:
        cluster.power_off(host)
    yield
    for host in rng.sample(HOSTS, len(HOSTS)):
        cluster.power_on(host)


@event(disrupts=True)
def site_boots_in_1970(cluster: Cluster, rng: random.Random) -> Iterator[None]:
    """No machine has a battery for its clock, and the time service returns later."""
    for host in HOSTS:
        cluster.power_off(host)
        cluster.clocks.unset(host)
    for host in rng.sample(HOSTS, len(HOSTS)):
        cluster.power_on(host)
    for server in SERVERS:
        doctor_names(cluster, server, "clock")
    for node in NODES:
        eventually(f"the web pod of {node} to call the API", partial(checks.pod_calls_api, cluster, node))
    cluster.clocks.correct()
    yield


@event(days=2 * 365, disrupts=True)
def node_is_off_for_two_years(cluster: Cluster, _: random.Random) -> Iterator[None]:
    yield from stays_off(cluster, AWAY_NODE, 2 * 365)
    cluster.power_on(AWAY_NODE)


@event(days=400)
def server_is_off_for_a_year(cluster: Cluster, rng: random.Random) -> Iterator[None]:
    server = rng.choice(SERVERS)
    yield from stays_off(cluster, server, 400)
    cluster.power_on(server)


@event(days=400)
def server_returns_in_1970(cluster: Cluster, rng: random.Random) -> Iterator[None]:
    """Its certificate for the other servers has expired, and it cannot know that."""
    server = rng.choice(SERVERS)
    yield from stays_off(cluster, server, 400)
    cluster.clocks.unset(server)
    cluster.power_on(server)
    with_wrong_clocks(cluster)


@event(disrupts=True)
def boards_boot_in_1970(cluster: Cluster, rng: random.Random) -> Iterator[None]:
    for host in (rng.choice(SERVERS), rng.choice(NODES)):
        cluster.power_off(host)
        cluster.clocks.unset(host)
        cluster.power_on(host)
    with_wrong_clocks(cluster)
    yield


def skew(cluster: Cluster, rng: random.Random, sign: int) -> None:
    """A server's in one direction, and a node's in the other."""
    cluster.clocks.skew(rng.choice(SERVERS), sign * rng.randint(2 * HOUR, 30 * DAY))
    cluster.clocks.skew(rng.choice(NODES), -sign * rng.randint(2 * HOUR, 30 * DAY))
    with_wrong_clocks(cluster)


@event()
def server_ahead_node_behind(cluster: Cluster, rng: random.Random) -> Iterator[None]:
    skew(cluster, rng, +1)
    yield


@event()
def server_behind_node_ahead(cluster: Cluster, rng: random.Random) -> Iterator[None]:
    skew(cluster, rng, -1)
    yield


@event()
def leader_jumps_ahead(cluster: Cluster, rng: random.Random) -> Iterator[None]:
    """By its clock, the CA has expired, the CronJob is due, and a finished Job's time to live is over."""
    job = {"completions": 0, "ttlSecondsAfterFinished": DAY, "template": {"spec": short_pod(AWAY_NODE)}}
    cluster.write("POST", JOBS, {"metadata": {"name": "finished"}, "spec": job})
    eventually("the Job to finish", lambda: require(cluster.get(f"{JOBS}/finished").get("status", {}).get("completionTime"), "it has not"))
    leader = cluster.leader()
    ca, since = cluster.credential(leader, "certificate-authority"), log_size(cluster, leader)
    cluster.clocks.skew(leader, rng.randint(11, 30) * YEAR)
    checks.log_names(cluster, leader, since, "with NTP")
    with_wrong_clocks(cluster)
    cluster.get(f"{JOBS}/finished")
    require(cluster.credential(leader, "certificate-authority") == ca, "the CA was renewed by a wrong clock")
    yield
    with cluster.api() as api:
        eventually("the finished Job's deletion", lambda: require(api.is_gone(f"{JOBS}/finished"), "it exists"))


@event()
def leader_falls_to_1970(cluster: Cluster, _: random.Random) -> Iterator[None]:
    cluster.clocks.unset(cluster.leader())
    with_wrong_clocks(cluster)
    yield


@event()
def node_jumps_ahead(cluster: Cluster, rng: random.Random) -> Iterator[None]:
    """It refuses new connections meanwhile, since every certificate has expired by its clock."""
    node = rng.choice(NODES)
    cluster.clocks.skew(node, rng.randint(2, 30) * YEAR)
    with_wrong_clocks(cluster, cut_off=node)
    yield


@event()
def server_boots_years_ahead(cluster: Cluster, rng: random.Random) -> Iterator[None]:
    """It stays out until its clock is corrected."""
    server = follower(cluster, rng)
    cluster.power_off(server)
    since = log_size(cluster, server)
    cluster.clocks.skew(server, rng.randint(2, 30) * YEAR)
    cluster.power_on(server)
    checks.log_names(cluster, server, since, "with NTP")
    with_wrong_clocks(cluster, cut_off=server)
    yield


@event(disrupts=True)
def node_boots_years_ahead(cluster: Cluster, rng: random.Random) -> Iterator[None]:
    """It stays out until its clock is corrected."""
    cluster.power_off(AWAY_NODE)
    since = log_size(cluster, AWAY_NODE)
    cluster.clocks.skew(AWAY_NODE, rng.randint(2, 30) * YEAR)
    cluster.power_on(AWAY_NODE)
    checks.log_names(cluster, AWAY_NODE, since, "with NTP")
    with_wrong_clocks(cluster, cut_off=AWAY_NODE)
    yield


def status_with(cluster: Cluster, token: str) -> int:
    with closing(Client(replace(cluster.server(), tls=cluster.lab.anonymous(), token=token))) as api:
        return api.request("GET", "/api")[0]


@event()
def token_key_rotates(cluster: Cluster, _: random.Random) -> Iterator[None]:
    old = checks.request_token(cluster, cluster.usual_server())
    cluster.caravel("certificate", "rotate-token-key")
    yield
    require(status_with(cluster, old) == 200, "a token of the old key is refused during the rotation")
    cluster.caravel("certificate", "rotate-token-key", "--finish")
    eventually("the refusal of the old key", lambda: require(status_with(cluster, old) == 401, "it is accepted"))


@event()
def upgrade(cluster: Cluster, _: random.Random) -> Iterator[None]:
    """To the same program with another checksum."""
    new = cluster.lab.work / "next"
    shutil.copy(cluster.lab.program, new)
    with new.open("ab") as file:
        file.write(b"next")
    cluster.caravel("upgrade", "apply", "--yes", "--snapshot", cluster.lab.work / "before-upgrade.snapshot", new)
    cluster.check_daemons()
    for host, pid in cluster.daemons.items():
        with open(f"/proc/{pid}/exe", "rb") as program:
            program.seek(-4, 2)
            require(program.read() == b"next", f"{host} still runs the old program")
    new.unlink()
    yield
