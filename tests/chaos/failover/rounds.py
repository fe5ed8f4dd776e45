"""Each round fails PostgreSQL's node, repairs it, and checks all commits so far. Nobody helps the cluster."""

import random
import statistics
import time

from api import Failure
from lab import NODES, Lab

from failover.cluster import Cluster, Fault
from failover.database import Database, under_load

# This share of the faults ends after so many seconds: around the end of the lease, or during the takeover.
SHORT_SHARE, SHORT_SECONDS = 0.25, (8, 24)


def play(lab: Lab, count: int, seed: int) -> list[str]:
    # With the offline cache, a node that boots knows its old pods before it reaches a server.
    with under_load(Cluster(lab, "--node-config=offline-cache: true"), fencing=True) as database:
        try:
            return play_rounds(database, count, seed) or database.damage() or database.two_writers() + database.losses()
        except Failure as error:
            return [str(error), *database.two_writers()]


def play_rounds(database: Database, count: int, seed: int) -> list[str]:
    dice, cluster = random.Random(seed), database.cluster
    faults: list[Fault] = []
    takeovers = []
    for number in range(1, count + 1):
        faults = faults or dice.sample(list(Fault), len(Fault))
        time.sleep(dice.uniform(0, 2))
        fault, node = faults.pop(), database.next_commit().node
        print(f"round {number}: {fault.value}, {node}: ", end="", flush=True)
        began = time.monotonic()
        cluster.inject(fault, node)
        if dice.random() < SHORT_SHARE:
            time.sleep(dice.uniform(*SHORT_SECONDS))
            outcome = f"repaired after {time.monotonic() - began:.1f} s"
        else:
            commit = database.next_commit(set(NODES) - {node})
            takeovers.append(commit.acknowledged - began)
            outcome = f"{commit.node} commits after {takeovers[-1]:.1f} s"
        cluster.repair(fault, node)
        problems = database.losses() + database.two_writers()
        print(f"{outcome}; {len(database.commits)} commits checked after {time.monotonic() - began:.0f} s")
        if problems:
            return problems
    if takeovers:
        print(f"{len(takeovers)} takeovers: median {statistics.median(takeovers):.1f} s, longest {max(takeovers):.1f} s")
    return []
