"""Plays a plan on a lab, and returns the problems found."""

import random
import time
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

from api import INTERRUPTED, Failure, until
from lab import SERVERS, Lab
from sample import cpu_seconds

from years import checks, verdict, workload
from years.clocks import DAY, date
from years.cluster import Cluster
from years.events import EVENTS
from years.history import History
from years.plan import Episode

# The average share of one core that the test and its lab may use. It rests after an event for as long as that takes.
CPU_SHARE = 0.3
# Seconds. A debug build needs more than its share, and must not take much longer for that.
MAX_REST = 5
CA_EXPIRES = "the expiry of the first CA"


def nothing_happens() -> Iterator[None]:
    yield


def play(cluster: Cluster, history: History, episode: Episode, rng: random.Random) -> list[str]:
    event, steps = EVENTS.get(episode.event), list(episode.steps)
    for _ in event.story(cluster, rng) if event else nothing_happens():
        if INTERRUPTED.is_set():
            raise Failure("interrupted")
        checks.require(steps, f"{episode.event} takes more steps than were planned")
        # Time does not pass while a machine is still booting or its clock was just corrected.
        if event and cluster.daemons and len(steps) == len(episode.steps):
            checks.check_all(cluster)
        cluster.clocks.advance(steps.pop(0) * DAY)
        if cluster.daemons:
            checks.check_all(cluster)
            history.record()
    if event:
        checks.check_all(cluster)
        checks.doctor_is_clean(cluster)
    failures = history.new_failures()
    return [] if event and event.disrupts else [f"{date(cluster.clocks.now())}, {episode.event or 'no event'}: {it}" for it in failures]


def run(lab: Lab, images: Path, years: int, episodes: list[Episode], rng: random.Random) -> list[str]:
    cluster = Cluster(lab, images)
    first_ca = checks.expiry(lab.ca)
    workload.install(cluster)
    checks.check_all(cluster)
    start, start_cpu = time.monotonic(), cpu_seconds(lab)
    problems, happened = [], set()
    with closing(workload.Load(cluster)) as load:
        history = History(cluster, load)
        history.record()
        history.new_failures()
        for episode in episodes:
            began = time.monotonic()
            print(f"{date(cluster.clocks.now())}  {sum(episode.steps):3} days  {episode.event:26}", end="", flush=True)
            try:
                found = play(cluster, history, episode, rng)
            finally:
                print(f"{time.monotonic() - began:4.0f} s")
            problems += found
            happened.add(episode.event)
            INTERRUPTED.wait(min(MAX_REST, start + (cpu_seconds(lab) - start_cpu) / CPU_SHARE - time.monotonic()))
        history.record()
    if cluster.clocks.now() > first_ca:
        happened.add(CA_EXPIRES)
    for server in SERVERS:
        checks.eventually(f"a recent snapshot on {server}", partial(checks.newest_snapshot_verifies, cluster, server))
    checks.doctor_is_clean(cluster)
    cluster.check_daemons()
    stored = {server: until(f"the writes on {server}", partial(workload.stored_writes, cluster, server)) for server in SERVERS}
    problems += verdict.judge_writes(load.attempts, load.acknowledged, stored)
    problems += verdict.judge_events([episode.event for episode in episodes] + [CA_EXPIRES] * (years >= 10), happened)
    for name, seen in history.containers.items():
        problems += verdict.judge_restarts(name, seen)
    table, growth = verdict.judge_growth(history.samples)
    took = time.monotonic() - start
    print(f"\n{table}\n\n{len(load.acknowledged)} of {load.attempts} writes acknowledged; {load.served} requests served through the Ingress")
    print(f"{cluster.clocks.offset // DAY} days in {took / 60:.0f} min at {(cpu_seconds(lab) - start_cpu) / took:.2f} cores")
    return problems + growth
