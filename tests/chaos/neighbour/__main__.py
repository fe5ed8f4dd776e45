"""One tenant sends the most costly objects and requests that `edit` allows under `restricted`, while another one works.

CARAVEL is the program, and IMAGES the directory with busybox.tar and nginx.tar. KEEP=1 leaves the lab running.
"""

import argparse
import json
import os
import random
import sys
from dataclasses import asdict
from pathlib import Path

from api import INTERRUPTED
from lab import Lab
from own_lab import run_in_own_lab

from neighbour import operations, tenant
from neighbour.cluster import Cluster
from neighbour.episode import LOADS
from neighbour.generator import Plan, generate
from neighbour.health import Monitor, cap_memory
from neighbour.loads import api_memory, api_pools, api_work, ingress, network, node, private_image, scheduler  # noqa: F401
from neighbour.report import load_table, ratio_table
from neighbour.verdict import judge_loads, judge_operations, loads_beside


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser("tests/chaos/neighbour/run", description=__doc__, epilog=f"loads: {' '.join(LOADS)}")
    parser.add_argument("loads", nargs="*", metavar="LOAD", help="the default is all")
    parser.add_argument("--minutes", type=float, default=20, help="every load runs at least once, however long that takes (20)")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="repeats the objects and the order of an earlier run")
    parser.add_argument("--parallel", type=int, default=3, help="loads at a time (3)")
    parser.add_argument("--hold", type=float, default=15, help="seconds for which a load stays once it is in place (15)")
    parser.add_argument("--alone", type=float, default=20, help="seconds for which the other tenant is measured first (20)")
    parser.add_argument("--one-server", action="store_true", help="both tenants use the first server, rather than all in turn")
    parser.add_argument("--slow-elections", action="store_true", help="an election timeout of 5 s, for a debug build or a busy machine")
    options = parser.parse_args()
    if unknown := set(options.loads) - LOADS.keys():
        parser.error(f"unknown loads: {' '.join(sorted(unknown))}")
    if options.parallel < 1:
        parser.error("--parallel must be at least 1")
    return options


def test(lab: Lab, options: argparse.Namespace) -> list[str]:
    plan = Plan(options.seed, sorted(set(options.loads or LOADS)), options.minutes * 60, options.parallel, options.hold)
    print(f"seed {plan.seed}")
    cluster = Cluster.create(lab, Path(os.environ["IMAGES"]), one_server=options.one_server, slow_elections=options.slow_elections)
    cap_memory(lab)
    quiet, noisy = tenant.create(cluster, "quiet"), tenant.create(cluster, "noisy")
    workload = operations.Workload(cluster, quiet)
    monitor = Monitor(lab)
    with monitor.running(), workload.running() as alone:
        INTERRUPTED.wait(options.alone)
    if problems := judge_operations(alone, [], operations.NAMES):
        return [f"without the neighbour: {problem}" for problem in problems]
    # The generator forks, so it starts before any thread.
    with generate(plan, cluster, noisy, quiet) as results, monitor.running(), workload.running() as beside:
        episodes = list(results)
    samples = {"alone": list(map(asdict, alone)), "beside": list(map(asdict, beside)), "episodes": [vars(it) for it in episodes]}
    (lab.work / "samples.json").write_text(json.dumps(samples))
    print(f"\n{load_table(episodes, plan.loads)}\n\n{ratio_table(alone, beside, episodes)}\n\n{monitor.summary()}\nseed {plan.seed}")
    problems = [f"{problem}, beside {loads_beside(seen, episodes)}" for problem, seen in monitor.problems.items()]
    if INTERRUPTED.is_set():
        return [*problems, "interrupted"]
    return problems + judge_operations(beside, episodes, operations.NAMES) + judge_loads(episodes, plan.loads)


if __name__ == "__main__":
    arguments = parse()
    sys.exit(run_in_own_lab("neighbour", lambda lab: test(lab, arguments), "the cluster and the other tenant kept working"))
