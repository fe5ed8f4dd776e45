"""Churns a lab of its own, with faults, and fails if anything on a host keeps growing.   soak.py MINUTES

CARAVEL is the program, and IMAGES the directory with busybox.tar. A round runs every kind of churn on every node and every
fault, deletes what it created, rests, and takes a sample. To add a kind, write a function with `@churn` in a churn_*.py file.
"""

import json
import os
import random
import sys
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import churn_pods  # noqa: F401
from api import ERRORS, INTERRUPTED, Client, Failure, until
from churn_sessions import start_resident
from churn_volumes import ATTACHMENTS, install_driver
from faults import FAULTS
from growth import MIN_SAMPLES
from lab import NODES, Lab
from own_lab import run_in_own_lab
from sample import Sample, cpu_seconds, sample
from trial import KINDS, Churn, Trial
from verdict import judge_churn, judge_growth

# The average share of one core that the test and its lab may use. Rests are as long as that takes.
CPU_SHARE = 0.3
# Seconds over which a round's trials and faults start.
SPREAD = 8
# Seconds. Idle threads exit within 10.
MIN_REST = 12
CLEANUP_TIMEOUT = 420


def run_trial(lab: Lab, namespace: str, kind: Churn, node: str) -> bool:
    time.sleep(random.uniform(0, SPREAD))
    trial = Trial(lab, namespace, node, f"{kind.__name__.replace('_', '-')}-{node}-{namespace}")
    with closing(trial.api):
        try:
            kind(trial)
        except ERRORS as error:
            print(f"  {trial.name}: {error}")
            return False
        finally:
            trial.delete_all()
    return True


def run_fault(lab: Lab, fault: Callable[[Lab], None]) -> None:
    time.sleep(random.uniform(0, SPREAD))
    fault(lab)


def run_round(lab: Lab, api: Client, namespace: str) -> list[tuple[str, str]]:
    """Returns the kinds and nodes that worked. Names are never reused, so that whatever is kept by name accumulates."""
    path = f"/api/v1/namespaces/{namespace}"
    api.write("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}})
    until("the default service account", lambda: api.get(f"{path}/serviceaccounts/default"))
    with ThreadPoolExecutor(len(KINDS) * len(NODES) + len(FAULTS)) as pool:
        faults = [pool.submit(run_fault, lab, fault) for fault in FAULTS]
        trials = {(kind.__name__, node): pool.submit(run_trial, lab, namespace, kind, node) for kind in KINDS for node in NODES}
    for fault in faults:
        fault.result()
    api.write("DELETE", path)
    until(f"the deletion of {namespace}", lambda: api.is_gone(path), CLEANUP_TIMEOUT)
    for volumes in ("/api/v1/persistentvolumes", ATTACHMENTS):
        until(f"{volumes} to be empty", lambda volumes=volumes: not api.get(volumes)["items"], CLEANUP_TIMEOUT)
    return [key for key, trial in trials.items() if trial.result()]


def soak(lab: Lab, minutes: float) -> list[str]:
    """Returns the problems found."""
    lab.up(Path(os.environ["IMAGES"]))
    api = Client(lab.server)
    until("the default service account", lambda: api.get("/api/v1/namespaces/default/serviceaccounts/default"))
    install_driver(api)
    for node in NODES:
        start_resident(lab, node)
    samples: list[Sample] = []
    worked: Counter[tuple[str, str]] = Counter()
    start, start_cpu = time.monotonic(), cpu_seconds(lab)
    while time.monotonic() - start < minutes * 60 or len(samples) < MIN_SAMPLES:
        began, began_cpu = time.monotonic(), cpu_seconds(lab)
        results = run_round(lab, api, f"r{len(samples) + 1}")
        worked.update(results)
        busy, cpu = time.monotonic() - began, cpu_seconds(lab) - began_cpu
        if INTERRUPTED.wait(max(MIN_REST, cpu / CPU_SHARE - busy)):
            raise Failure("interrupted")
        samples.append(until("a sample", lambda: sample(lab)))
        with open(lab.work / "samples.jsonl", "a", encoding="utf-8") as file:
            print(json.dumps(samples[-1]), file=file)
        print(f"round {len(samples)}: {len(results)} of {len(KINDS) * len(NODES)} trials worked in {busy:.0f} s, {cpu:.1f} s of CPU")
    took = time.monotonic() - start
    churn_table, churn_problems = judge_churn(worked, [kind.__name__ for kind in KINDS], NODES, len(samples))
    growth_table, growth_problems = judge_growth(samples)
    print(f"\n{churn_table}\n\n{growth_table}\n")
    print(f"{took / 60:.0f} min at {(cpu_seconds(lab) - start_cpu) / took:.2f} cores; in each round:", *(it.__name__ for it in FAULTS))
    return churn_problems + growth_problems


def main() -> int:
    if len(sys.argv) != 2 or not sys.argv[1].isdecimal() or not {"CARAVEL", "IMAGES"} <= os.environ.keys():
        sys.exit(__doc__)
    return run_in_own_lab("soak", lambda lab: soak(lab, int(sys.argv[1])), "nothing keeps growing")


if __name__ == "__main__":
    sys.exit(main())
