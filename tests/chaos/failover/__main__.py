"""The entry point; `run` describes the modes."""

import os
import sys

from own_lab import run_in_own_lab

from failover import bench, rounds, sabotage

match sys.argv[1:]:
    case []:
        count, seed = int(os.environ.get("ROUNDS", "50")), int(os.environ["SEED"])
        print(f"ROUNDS={count} SEED={seed}")
        success = f"{count} rounds, no acknowledged commit lost, never two writers, and the database is intact"
        sys.exit(run_in_own_lab("failover", lambda lab: rounds.play(lab, count, seed), success))
    case ["sabotage"]:
        sys.exit(run_in_own_lab("failover", sabotage.play, "every check failed where it should"))
    case ["bench"]:
        sys.exit(run_in_own_lab("dead-node", lambda lab: bench.compare(lab, int(os.environ.get("ROUNDS", "1"))), "measured"))
    case _:
        sys.exit("usage: run [sabotage | bench]")
